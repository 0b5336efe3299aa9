//! `kad-sim docs`: writes the saved results into `docs/reference/performance.md`.

mod sections;

use std::fmt::Display;
use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use kad_sim::report::short;
use serde_json::json;

use self::sections::{SECTIONS, Section};
use super::figures::{Figures, Saved};
use super::reply::{Answer, Failure};
use super::table::grouped;
use super::{checkout, replace};

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  kad-sim run hop-law --nodes 100000 --save && kad-sim docs
  kad-sim docs --check")]
pub(crate) struct Args {
    /// Write nothing; exit with 1 if the document is out of date
    #[arg(long)]
    check: bool,
}

/// Markers around the generated part of the document.
const BEGIN: &str = "<!-- begin of simulated results, written by 'kad-sim docs' -->";
const END: &str = "<!-- end of simulated results -->";

pub(crate) fn execute(args: &Args) -> Result<Answer, Failure> {
    let document = checkout::file("docs/reference/performance.md");
    let before = fs::read_to_string(&document).map_err(|error| unusable(&document, error))?;
    let parts = before
        .split_once(BEGIN)
        .and_then(|(head, rest)| Some((head, rest.split_once(END)?.1)));
    let Some((head, tail)) = parts else {
        let reason = format!("it has no '{BEGIN}' with '{END}' after it");
        return Err(unusable(&document, reason));
    };
    let sections: String = SECTIONS.iter().map(markdown).collect::<Result<_, _>>()?;
    let after = format!("{head}{BEGIN}\n\n{sections}{END}{tail}");

    let is_current = before == after;
    let object = json!({ "document": document, "current": is_current });
    let name = document.display();
    if is_current {
        return Ok(Answer::new(object, format!("{name} is up to date")));
    }
    if args.check {
        let error = format!("{name} does not show the saved results; run 'kad-sim docs'");
        return Ok(Answer::new(object, String::new()).negative(vec![error]));
    }
    replace::write(&document, after.as_bytes()).map_err(|error| unusable(&document, error))?;
    Ok(Answer::new(object, format!("updated {name}")))
}

/// The heading, the text and the results of a section.
fn markdown(section: &Section) -> Result<String, Failure> {
    let path = Saved::path(section.experiment, section.nodes);
    let mut command = format!(
        "kad-sim run {} --nodes {}",
        section.experiment, section.nodes
    );
    let heading = format!("### {}\n\n{}\n\n", section.title, section.text);
    let Some(Saved { commit, figures }) = read(&path)? else {
        return Ok(format!("{heading}Not measured yet: `{command}`.\n\n"));
    };
    if (figures.seed, figures.seeds) != (1, 1) {
        command = format!(
            "{command} --seed {} --seeds {}",
            figures.seed, figures.seeds
        );
    }
    let table = table(section, &figures)
        .map_err(|metric| unusable(&path, format!("it has no metric '{metric}'")))?;
    let nodes = grouped(section.nodes as u64);
    Ok(format!(
        "{heading}{table}\nSimulated with {nodes} nodes at commit `{commit}`: `{command}`.\n\n"
    ))
}

/// Reads a saved result; `None` if the file does not exist.
fn read(path: &Path) -> Result<Option<Saved>, Failure> {
    match fs::read(path) {
        Ok(bytes) => serde_json::from_slice(&bytes)
            .map(Some)
            .map_err(|error| unusable(path, error)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(unusable(path, error)),
    }
}

/// Formats the table of a section. The error is a metric that `figures` lacks.
fn table(section: &Section, figures: &Figures) -> Result<String, &'static str> {
    let find = |metric| figures.row(metric).ok_or(metric);
    let mut lines = match section.reference_heading {
        Some(heading) => vec![
            format!("|  | Nautilus KAD | {heading} |"),
            "| --- | ---: | ---: |".to_owned(),
        ],
        None => vec![
            "|  | Nautilus KAD |".to_owned(),
            "| --- | ---: |".to_owned(),
        ],
    };
    for row in section.rows {
        let result = find(row.metric)?.result;
        let mut cells = vec![
            row.label.to_owned(),
            result.map_or_else(|| "not measured".to_owned(), number),
        ];
        if section.reference_heading.is_some() {
            let source = row.reference.map(find).transpose()?;
            let reference = source.and_then(|source| source.reference);
            cells.push(reference.map(number).unwrap_or_default());
        }
        lines.push(format!("| {} |", cells.join(" | ")));
    }
    Ok(lines.join("\n") + "\n")
}

fn number(value: f64) -> String {
    if value >= 100.0 {
        grouped(value.round() as u64)
    } else {
        short(value)
    }
}

fn unusable(path: &Path, reason: impl Display) -> Failure {
    Failure::usage(format!("{} cannot be used: {reason}", path.display()))
}
