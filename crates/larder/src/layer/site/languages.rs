//! Reduces `Accept-Language` to one of a site's languages. Browsers spell that header in hundreds of ways, and each
//! would otherwise be a variant of its own.

use http::{HeaderMap, HeaderValue, header};
use larder_net::headers::list;

/// The most languages of a request that count. Browsers send fewer than ten.
const ACCEPTED_MAX: usize = 64;

/// Returns the language that the client prefers, or else the first. Returns `None` if none is `offered`.
pub(super) fn choose<'a>(offered: &'a [HeaderValue], request: &HeaderMap) -> Option<&'a HeaderValue> {
    let first = offered.first()?;
    let accepted = || list(request, &header::ACCEPT_LANGUAGE).take(ACCEPTED_MAX).filter_map(parse_member);
    let Some((range, language)) = preferred(accepted(), |range| closest(offered, range)) else { return Some(first) };
    if range.as_bytes().get(..language.len()).is_some_and(|start| start.eq_ignore_ascii_case(language.as_bytes())) {
        return Some(language);
    }
    // That is only a guess among the language's regions, and the client may name a better one further on.
    let named = |other: &str| {
        let is_other_region = other.split_once('-').is_some_and(|(primary, _)| is_primary_of(primary, range));
        offered.iter().find(|language| is_other_region && language.as_bytes().eq_ignore_ascii_case(other.as_bytes()))
    };
    Some(preferred(accepted(), named).map_or(language, |(_, named)| named))
}

/// Returns the first of the best-weighted ranges for which `find` has a language, and that language.
fn preferred<'r, 'a>(
    accepted: impl Iterator<Item = (&'r str, f32)>,
    find: impl Fn(&str) -> Option<&'a HeaderValue>,
) -> Option<(&'r str, &'a HeaderValue)> {
    let (mut best, mut best_weight) = (None, 0.0);
    for (range, weight) in accepted {
        if weight > best_weight
            && let Some(language) = find(range)
        {
            best = Some((range, language));
            best_weight = weight;
        }
    }
    best
}

fn is_primary_of(primary: &str, range: &str) -> bool {
    range.split('-').next().is_some_and(|own| own.eq_ignore_ascii_case(primary))
}

fn parse_member(member: &[u8]) -> Option<(&str, f32)> {
    let member = str::from_utf8(member).ok()?;
    let Some((range, weight)) = member.split_once(';') else { return Some((member, 1.0)) };
    let (_, number) = weight.split_once('=')?;
    Some((range.trim(), number.trim().parse().ok()?))
}

/// Shortens `range` until it fits (RFC 4647, section 3.4). A reader of `pt-PT` also prefers `pt-BR` to another language.
fn closest<'a>(offered: &'a [HeaderValue], mut range: &str) -> Option<&'a HeaderValue> {
    loop {
        let with_rest = |is_wanted: fn(&[u8]) -> bool| {
            offered.iter().find(|language| {
                let parts = language.as_bytes().split_at_checked(range.len());
                parts.is_some_and(|(start, rest)| start.eq_ignore_ascii_case(range.as_bytes()) && is_wanted(rest))
            })
        };
        if let Some(found) = with_rest(<[u8]>::is_empty).or_else(|| with_rest(|rest| rest.starts_with(b"-"))) {
            return Some(found);
        }
        (range, _) = range.rsplit_once('-')?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn best_weighted_language_wins_and_the_first_is_the_default() {
        let offered = ["en", "de-CH", "de", "pt-BR", "zh-CN", "zh-TW"].map(HeaderValue::from_static);
        for (sent, expected) in [
            ("de-AT,en;q=0.9", "de"),
            ("DE-ch", "de-CH"),
            ("fr, en;q=0.5, pt-PT ; q=0.8", "pt-BR"),
            ("de, en", "de"),
            ("zh-HK,zh-TW", "zh-TW"),
            ("zh-HK,zh;q=0.9,en;q=0.8,zh-tw;q=0.7", "zh-TW"),
            ("zh-HK,pt-BR,zh-TW;q=0", "zh-CN"),
            ("de;q=0, fr", "en"),
            ("d, de;q=x, *", "en"),
        ] {
            let request = HeaderMap::from_iter([(header::ACCEPT_LANGUAGE, HeaderValue::from_static(sent))]);
            assert_eq!(choose(&offered, &request).unwrap(), expected, "{sent}");
        }
    }
}
