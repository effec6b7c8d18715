//! Checks that no value outlives its ttl, except by the time that it has spent in transit.
//!
//! Early expiry is left to the [freshness](super::freshness) check, which reports it as a lost value.

use std::time::Duration;

use super::operation::{Allowances, OpKind, Operation, Outcome, Violation, ids_by_version, overlap};

/// Returns the first get, or condition that was met, that saw an expired value.
pub fn check(operations: &[Operation], allowances: &Allowances) -> Result<(), Violation> {
    let Some(ttl) = &allowances.ttl else { return Ok(()) };
    let ids = ids_by_version(operations);
    for (index, read) in operations.iter().enumerate() {
        let id = match (read.op, read.outcome) {
            (_, Outcome::Found(id, _)) => id,
            (OpKind::PutIf(version, _), Outcome::Acknowledged(_)) => ids[&version],
            _ => continue,
        };
        let Some(put) = operations.iter().find(|it| it.op.written_value() == Some(Some(id))) else { continue };
        let moves = allowances.transits.iter().filter(|(period, _)| overlap(period, &(put.began..read.ended)));
        let expiry = put.period().end.saturating_add(ttl.end + moves.map(|(_, transit)| *transit).sum::<Duration>());
        if read.began > expiry {
            return Err(Violation::new(index, format!("the value had expired by {expiry:.3?}: {put}")));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{
        super::{freshness, linearizability, operation::fixtures::*},
        *,
    };

    fn with_ttl(ttl: u64) -> Allowances {
        Allowances { ttl: Some(ms(ttl)..ms(ttl)), ..Allowances::default() }
    }

    #[test]
    fn value_outlasts_its_ttl_only_by_its_own_transits() {
        let passes = |read, moved| {
            let allowances = Allowances { transits: vec![(ms(moved)..ms(moved), ms(5))], ..with_ttl(100) };
            check(&[put(10, 20, 1), get_found(read, read + 9, 1)], &allowances).is_ok()
        };
        assert!(passes(120, 0) && !passes(121, 0) && passes(125, 50) && !passes(126, 50));
    }

    #[test]
    fn value_is_missing_only_once_the_latest_put_has_expired() {
        for check in [freshness::check, linearizability::check] {
            let passes =
                |read| check(&[put(0, 1, 1), put(50, 60, 2), get_not_found(140, read)], &with_ttl(100)).is_ok();
            assert!(passes(150) && !passes(149));
        }
    }
}
