//! Fetches programs that only an older Debian release has. They are downloaded from the machine's configured mirrors
//! and unpacked into the project, without changing the system or its package lists.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use crate::{TaskResult, command::run_to_stderr, workspace};

/// The directory for unpacked programs, relative to the project root.
const PROGRAMS_DIR: &str = "target/needs";

/// The file that names the installed release.
const RELEASE_FILE: &str = "/etc/os-release";

/// The APT sources file, and the directory of additional sources.
const SOURCES: (&str, &str) = ("/etc/apt/sources.list", "/etc/apt/sources.list.d");

/// Downloads `package` from an older release and extracts the binary of the same name. The binary must not depend on
/// other packages.
pub(crate) fn unpack(package: &str, release: &str) -> TaskResult {
    let programs = workspace::root().join(PROGRAMS_DIR);
    let work = programs.join("older");
    let (parts, unpacked) = (work.join("sources.d"), work.join("unpacked"));
    for dir in [&work.join("lists/partial"), &parts, &unpacked] {
        fs::create_dir_all(dir)?;
    }
    let present =
        code_name(&fs::read_to_string(RELEASE_FILE)?).ok_or("This system doesn't say which release it is.")?;
    for (number, source) in source_files().iter().enumerate() {
        let kind = if source.extension().is_some_and(|kind| kind == "sources") { "sources" } else { "list" };
        let rewritten = rewrite_sources(&fs::read_to_string(source)?, &present, release);
        fs::write(parts.join(format!("{number}.{kind}")), rewritten)?;
    }
    let apt = |words: &[&str]| {
        let mut apt = Command::new("apt-get");
        let option = |name: &str, path: &Path| format!("{name}={}", path.display());
        apt.arg("-q").current_dir(&work);
        apt.args(["-o", "Dir::Etc::SourceList=/dev/null", "-o", &option("Dir::Etc::SourceParts", &parts)]);
        apt.args(["-o", &option("Dir::State::Lists", &work.join("lists")), "-o", &option("Dir::Cache", &work)]);
        // An old release's metadata has expired. Download as root, which also unpacks the package.
        apt.args(["-o", "Acquire::Check-Valid-Until=false", "-o", "APT::Sandbox::User=root"]).args(words);
        run_to_stderr(&mut apt)
    };
    apt(&["update"])?;
    apt(&["download", package])?;
    let is_archive = |name: &str| name.starts_with(&format!("{package}_")) && name.ends_with(".deb");
    let mut entries = fs::read_dir(&work)?.filter_map(Result::ok);
    let archive = entries.find(|entry| is_archive(&entry.file_name().to_string_lossy()));
    let archive = archive.ok_or_else(|| format!("{package} was not downloaded."))?;
    run_to_stderr(Command::new("dpkg-deb").arg("-x").arg(archive.path()).arg(&unpacked))?;
    fs::copy(unpacked.join("usr/bin").join(package), programs.join(package))?;
    fs::remove_dir_all(&work)?;
    Ok(())
}

fn source_files() -> Vec<PathBuf> {
    let (file, dir) = SOURCES;
    let more = fs::read_dir(dir).into_iter().flatten().filter_map(Result::ok).map(|entry| entry.path());
    let is_used = |path: &PathBuf| path.extension().is_some_and(|kind| kind == "sources" || kind == "list");
    [PathBuf::from(file)].into_iter().filter(|file| file.exists()).chain(more.filter(is_used)).collect()
}

fn code_name(os_release: &str) -> Option<String> {
    let name = os_release.lines().find_map(|line| line.strip_prefix("VERSION_CODENAME="))?;
    Some(name.trim_matches('"').to_owned())
}

/// Rewrites APT sources from release `present` to release `other`. Drops all other suites, such as updates.
fn rewrite_sources(sources: &str, present: &str, other: &str) -> String {
    let is_present = |words: &str| words.split_whitespace().any(|word| word == present);
    let mut rewritten = String::new();
    for stanza in sources.split("\n\n") {
        let lines: Vec<&str> = stanza.lines().filter(|line| !line.trim_start().starts_with('#')).collect();
        let has_release = lines.iter().any(|line| line.strip_prefix("Suites:").is_some_and(is_present));
        for line in lines {
            if line.starts_with("deb ") && is_present(line) {
                let words: Vec<&str> = line.split(' ').map(|word| if word == present { other } else { word }).collect();
                rewritten.push_str(&words.join(" "));
            } else if has_release && line.starts_with("Suites:") {
                rewritten.push_str(&format!("Suites: {other}"));
            } else if has_release {
                rewritten.push_str(line);
            } else {
                continue;
            }
            rewritten.push('\n');
        }
        rewritten.push('\n');
    }
    rewritten
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn apt_sources_are_rewritten_for_another_release() {
        let stanzas = "Types: deb\n# mirrored\nURIs: http://mirror.test/debian\nSuites: new new-updates\nComponents: main\n\n\
                       Types: deb\nURIs: http://mirror.test/security\nSuites: new-security\nComponents: main\n";
        let expected = "Types: deb\nURIs: http://mirror.test/debian\nSuites: old\nComponents: main\n\n\n";
        assert_eq!(rewrite_sources(stanzas, "new", "old"), expected);
        let lines = "# deb http://a.test new main\ndeb [signed-by=/k] http://a.test/debian new main\n\
                     deb http://a.test/debian new-updates main\ndeb-src http://a.test/debian new main\n";
        assert_eq!(rewrite_sources(lines, "new", "old"), "deb [signed-by=/k] http://a.test/debian old main\n\n");
    }

    #[test]
    fn code_name_is_parsed_from_os_release() {
        assert_eq!(code_name("NAME=x\nVERSION_CODENAME=\"new\"\n").as_deref(), Some("new"));
        assert_eq!(code_name("NAME=x\n"), None);
    }
}
