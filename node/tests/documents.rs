//! Checks the documentation against the code: links, options, keys, commands and metrics.
#![allow(clippy::unwrap_used, reason = "in a test, failing where one stands is what is wanted")]

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use clap::CommandFactory as _;
use forebay_config::{ExportSettings, Options};
use forebay_node::cli::Command;

/// The workspace root. Cargo runs tests in their package's directory.
const ROOT: &str = "..";

fn files(directory: &Path, extension: &str, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        if path.is_dir() && !name.starts_with('.') && !["target", "node_modules"].contains(&name.as_str()) {
            files(&path, extension, found);
        } else if name.ends_with(extension) {
            found.push(path);
        }
    }
}

fn text(path: &str) -> String {
    fs::read_to_string(Path::new(ROOT).join(path)).unwrap()
}

/// The link anchor of a heading: lowercase letters, digits, hyphens and underscores.
fn anchor(heading: &str) -> String {
    let letters = heading.trim().chars().filter(|letter| letter.is_alphanumeric() || " -_".contains(*letter));
    letters.collect::<String>().to_lowercase().replace(' ', "-")
}

/// The lines outside code fences.
fn prose(text: &str) -> impl Iterator<Item = &str> {
    let mut is_code = false;
    text.lines().filter(move |line| {
        let fence = line.trim_start().starts_with("```");
        is_code ^= fence;
        !is_code && !fence
    })
}

fn links(text: &str) -> Vec<String> {
    let after = prose(text).flat_map(|line| line.split("](").skip(1));
    after.filter_map(|rest| Some(rest.split_once(')')?.0.to_owned())).collect()
}

#[test]
fn markdown_links_resolve() {
    let mut pages = Vec::new();
    files(Path::new(ROOT), ".md", &mut pages);
    let (mut broken, mut count) = (Vec::new(), 0);
    for page in &pages {
        let from = fs::read_to_string(page).unwrap();
        for link in links(&from).iter().filter(|link| !link.contains("://")) {
            count += 1;
            let (path, fragment) = link.split_once('#').unwrap_or((link, ""));
            let target = if path.is_empty() { page.clone() } else { page.parent().unwrap().join(path) };
            let has_anchor = || {
                let text = fs::read_to_string(&target).unwrap_or_default();
                prose(&text).any(|line| line.starts_with('#') && anchor(line.trim_start_matches('#')) == fragment)
            };
            if !target.exists() || !(fragment.is_empty() || has_anchor()) {
                broken.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{}", broken.join("\n"));
    assert!(count > 50, "only {count} links in {} pages: are they found?", pages.len());
}

#[test]
fn every_option_and_key_is_in_the_reference() {
    let options = text("docs/options.md");
    let command = Command::command();
    let serve = command.find_subcommand("serve").unwrap();
    let flags = serve.get_arguments().filter_map(|argument| argument.get_long()).filter(|flag| *flag != "help");
    let missing: Vec<_> = flags.filter(|flag| !options.contains(&format!("--{flag}"))).collect();
    assert!(missing.is_empty(), "docs/options.md does not mention {missing:?}");
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "no_such_key = 1").unwrap();
    let refused = Options { config: Some(file.path().into()), ..Options::default() }.build().unwrap_err().to_string();
    let keys = refused.split_once("Valid names: ").unwrap().1;
    let missing: Vec<_> = keys
        .split(", ")
        .filter(|key| !options.contains(&format!("`{key}`")) && !options.contains(&format!("`[[{key}]]`")))
        .collect();
    assert!(missing.is_empty(), "docs/options.md does not mention the keys {missing:?}");
}

#[test]
fn every_export_option_is_in_the_reference() {
    let options = text("docs/options.md");
    let refused = "/x=nfs://filer/x,no_such_option=1".parse::<ExportSettings>().unwrap_err().0;
    let valid = refused.split_once("Valid names: ").unwrap().1.split_once(", or a client network").unwrap().0;
    let valid: Vec<_> = valid.split(", ").collect();
    let missing: Vec<_> = valid.iter().filter(|option| !options.contains(&format!("`{option}"))).collect();
    assert!(valid.len() > 25 && missing.is_empty(), "docs/options.md does not mention {missing:?} of {valid:?}");
}

#[test]
fn every_command_is_in_the_reference() {
    let commands = text("docs/commands.md");
    let all = Command::command();
    let missing: Vec<_> = all
        .get_subcommands()
        .filter(|one| !one.is_hide_set() && !commands.contains(&format!("`forebay {}", one.get_name())))
        .collect();
    assert!(missing.is_empty(), "docs/commands.md does not mention {missing:?}");
}

#[test]
fn every_metric_is_in_the_reference() {
    let mut sources = Vec::new();
    for package in ["node", "meta", "deploy"] {
        files(&Path::new(ROOT).join(package), ".rs", &mut sources);
    }
    sources.retain(|path| path.iter().any(|part| part == "src"));
    let mut names = BTreeSet::new();
    for source in sources {
        let text = fs::read_to_string(source).unwrap();
        let quoted = text.split('"').filter(|text| text.starts_with("forebay_") && !text.contains(' '));
        let is_name =
            |text: &&str| text.chars().all(|letter| letter.is_ascii_lowercase() || "_0123456789".contains(letter));
        names.extend(quoted.filter(is_name).filter(|name| name.matches('_').count() > 1).map(str::to_owned));
    }
    let page = text("docs/metrics.md");
    let missing: Vec<_> = names.iter().filter(|name| !page.contains(name.as_str())).collect();
    assert!(names.len() > 60 && missing.is_empty(), "of {} metrics, docs/metrics.md lacks {missing:?}", names.len());
}

#[test]
fn licence_list_of_the_packages_has_each_crate_with_a_licence() {
    let mut script = std::process::Command::new(Path::new(ROOT).join("deploy/packages/licenses"));
    let output = script.env("CARGO", env!("CARGO")).env("CARGO_NET_OFFLINE", "true").output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let page = String::from_utf8(output.stdout).unwrap();
    assert!(page.contains("| tokio | MIT |") && page.lines().count() > 200 && !page.contains("|  |"), "{page}");
}
