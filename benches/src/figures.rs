//! Regenerates the tables and charts of `README.md` from one commit on one machine.
//!
//! The page lists its own measurements. What lies between `<!-- figures: ARGUMENTS | ITEM | … -->` and `<!-- end -->` is
//! replaced with results of `forebay-benches ARGUMENTS`. An item is a chart's file name, the start of a table's title,
//! or `method`. The page is written only once every measurement has a result.

use std::{
    fmt::Write as _,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, bail, ensure};
use forebay_fixtures::process::forebay_binary;

use crate::report::{Machine, Part, markdown, progress, read_all};

const BEGIN: &str = "<!-- figures: ";
const END: &str = "<!-- end -->\n";
/// The arguments of the block that describes the commit and the machine.
const MACHINE: &str = "machine";
/// Where the charts go, relative to the page.
const IMAGES: &str = "../docs/images";

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// The page whose figures are replaced
    #[arg(long, value_name = "FILE", default_value = "benches/README.md")]
    page: PathBuf,
    /// Directory for the results; those of the same commit and machine are not measured again
    #[arg(long, value_name = "DIR", default_value = "bench-results/figures")]
    out: PathBuf,
}

/// A generated section of the page.
#[derive(Debug)]
struct Block<'a> {
    /// The text since the previous block, up to and including this one's first line.
    before: &'a str,
    arguments: &'a str,
    items: Vec<&'a str>,
}

/// Measures what the page shows, and rewrites it.
pub(crate) fn run(options: &Options) -> Result<()> {
    let page = fs::read_to_string(&options.page).with_context(|| format!("reading {}", options.page.display()))?;
    let machine = Machine::now();
    let version = Command::new(forebay_binary()?).arg("--version").output()?.stdout;
    check_build(&machine, String::from_utf8_lossy(&version).trim())?;
    for block in parse(&page)?.0.iter().filter(|block| block.arguments != MACHINE) {
        let directory = directory_of(&options.out, block.arguments);
        if result_in(&directory, &machine).is_err() {
            progress(&format!("forebay-benches {}", block.arguments));
            Machine::settle();
            // It also fails if it misses a target, which is a result like any other.
            let mut command = Command::new(std::env::current_exe()?);
            command.args(block.arguments.split_whitespace()).arg("--out").arg(&directory).status()?;
            ensure!(Machine::now().commit == machine.commit, "the checkout has changed; undo that, and run this again");
        }
    }
    let result = |arguments: &str| result_in(&directory_of(&options.out, arguments), &machine);
    let (text, charts) = fill(&page, &machine, result)?;
    for (arguments, chart) in charts {
        let to = options.page.with_file_name(IMAGES).join(&chart);
        fs::copy(directory_of(&options.out, &arguments).join(&chart), to)
            .with_context(|| format!("copying {chart}"))?;
    }
    fs::write(&options.page, text).with_context(|| format!("writing {}", options.page.display()))?;
    println!("\nWrote {}. Check the figures that other pages repeat.", options.page.display());
    Ok(())
}

/// `version` is the output of `forebay --version`.
fn check_build(machine: &Machine, version: &str) -> Result<()> {
    let commit = &machine.commit;
    ensure!(!machine.debug_build, "figures need a release build; use `make figures`");
    ensure!(!commit.is_empty() && !commit.ends_with("-dirty"), "figures name a commit; run this in a clean checkout");
    ensure!(version.contains(&format!("({commit}")), "{version} is not a build of {commit}; use `make figures`");
    Ok(())
}

fn directory_of(out: &Path, arguments: &str) -> PathBuf {
    let words = arguments.split(|it: char| !it.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    out.join(words.collect::<Vec<_>>().join("-"))
}

/// The result in a directory, if it is of a whole run of this commit on this machine.
fn result_in(directory: &Path, machine: &Machine) -> Result<Part> {
    let parts = read_all(directory).unwrap_or_default();
    let [part] = <[Part; 1]>::try_from(parts).ok().context("it has failed, or does not measure exactly one part")?;
    let origin = |it: &Machine| (it.commit.clone(), it.model.clone(), it.processors, it.debug_build);
    ensure!(origin(&part.machine) == origin(machine), "its result is of another build or machine");
    ensure!(!part.quick, "its result is of a shortened run");
    Ok(part)
}

/// Returns the blocks, and the text after the last.
fn parse(mut page: &str) -> Result<(Vec<Block<'_>>, &str)> {
    let mut blocks = Vec::new();
    while let Some(start) = page.find(BEGIN) {
        let line = page[start..].split_inclusive('\n').next().unwrap_or_default();
        let (before, rest) = page.split_at(start + line.len());
        let fields = line[BEGIN.len()..].strip_suffix(" -->\n");
        let rest = rest.split_once(END).filter(|(inside, _)| !inside.contains(BEGIN));
        let (fields, (_, after)) = fields.zip(rest).with_context(|| format!("{} is not closed", line.trim()))?;
        let mut fields = fields.split('|').map(str::trim);
        blocks.push(Block { before, arguments: fields.next().unwrap_or_default(), items: fields.collect() });
        page = after;
    }
    Ok((blocks, page))
}

/// Returns the new page, and the charts that it shows, each after the arguments of its measurement.
fn fill(
    page: &str,
    machine: &Machine,
    result: impl Fn(&str) -> Result<Part>,
) -> Result<(String, Vec<(String, String)>)> {
    let ((blocks, rest), mut text, mut charts) = (parse(page)?, String::new(), Vec::new());
    for Block { before, arguments, items } in blocks {
        text.push_str(before);
        if arguments == MACHINE {
            writeln!(text, "\nThe figures are of `{}`, on {}.\n", machine.commit, machine.describe())?;
        } else {
            let command = format!("`forebay-benches {arguments}`");
            let part = result(arguments).with_context(|| format!("{command} has no usable result"))?;
            writeln!(text, "\n{command}, {}:\n", part.machine.when)?;
            for item in items {
                write_item(&part, item, &mut text).with_context(|| command.clone())?;
                charts.extend(item.ends_with(".svg").then(|| (arguments.to_owned(), item.to_owned())));
            }
        }
        text.push_str(END);
    }
    Ok((text + rest, charts))
}

fn write_item(part: &Part, item: &str, text: &mut String) -> Result<()> {
    if item.ends_with(".svg") {
        writeln!(text, "![{}]({IMAGES}/{item})\n", part.title)?;
    } else if item == "method" {
        writeln!(text, "- {}\n", part.how.join("\n- "))?;
    } else if let Some(table) = part.tables.iter().find(|table| table.title.starts_with(item)) {
        markdown::write_table(table, text);
    } else {
        bail!("it has no table {item:?}, only {:?}", part.tables.iter().map(|table| &table.title).collect::<Vec<_>>());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::{cli::Cli, report::Table};

    fn part() -> Part {
        let (mut part, mut table) =
            (Part::new("one", "One", false), Table::new("Rates, per second", &["work", "rate"]));
        table.row(["read".into(), "12".into()]);
        part.tables.push(table);
        part
    }

    #[test]
    fn only_blocks_are_replaced_and_an_incomplete_page_is_refused() {
        let (part, page) = (part(), "é\n<!-- figures: full --nodes 1 | Rates | a.svg -->\nold\n<!-- end -->\nafter\n");
        let filled = |page: &str| fill(page, &part.machine, |_| Ok(part.clone()));
        let (text, charts) = filled(page).unwrap();
        assert!(
            text.starts_with("é\n<!-- figures: full") && text.ends_with("a.svg)\n\n<!-- end -->\nafter\n"),
            "{text}"
        );
        assert!(text.contains("| read | 12 |") && !text.contains("old"), "{text}");
        assert_eq!(charts, [("full --nodes 1".to_owned(), "a.svg".to_owned())]);
        assert_eq!(filled(&text).unwrap().0, text);
        let unclosed = page.replace(END, "");
        for broken in [page.replace("Rates", "Times"), format!("{unclosed}{page}"), unclosed] {
            assert!(filled(&broken).is_err(), "{broken}");
        }
    }

    #[test]
    fn figures_of_another_build_or_machine_are_refused() {
        let (mut part, directory) = (part(), tempfile::tempdir().unwrap());
        part.machine = Machine { commit: "abc1234".into(), debug_build: false, ..part.machine };
        part.publish(directory.path()).unwrap();
        let (here, version) = (&part.machine, "forebay 0.2.0 (abc1234567)");
        assert!(result_in(directory.path(), here).is_ok() && check_build(here, version).is_ok());
        assert!(result_in(directory.path(), &Machine { model: "another".into(), ..here.clone() }).is_err());
        for commit in ["def5678", "abc1234-dirty", ""] {
            let other = Machine { commit: commit.into(), ..here.clone() };
            assert!(result_in(directory.path(), &other).is_err() && check_build(&other, version).is_err(), "{commit}");
        }
    }

    #[test]
    fn the_page_names_valid_commands() {
        let (blocks, _) = parse(include_str!("../README.md")).unwrap();
        for Block { arguments, .. } in blocks.iter().filter(|block| block.arguments != MACHINE) {
            Cli::try_parse_from(format!("forebay-benches {arguments} --out x").split_whitespace()).unwrap();
        }
    }
}
