//! The output files of a run, checked for writability before it starts.

use std::path::{Path, PathBuf};
use std::{fs, io};

use kad_sim::experiments::Experiment;
use kad_sim::report::Chart;

use super::Args;
use crate::cli::figures::{Figures, Saved};
use crate::cli::met::Met;
use crate::cli::reply::Failure;
use crate::cli::table::grouped;
use crate::cli::{checkout, plot, replace};

/// The output paths, and the targets met so far.
pub(super) struct Outputs {
    plot: Option<PathBuf>,
    /// The file for `--save`, and the commit that it records.
    saved: Option<(PathBuf, String)>,
    record: Option<PathBuf>,
    pub(super) met: Met,
}

impl Outputs {
    /// Resolves the output paths and checks that they are writable. Creates only the results
    /// folder, if it is missing.
    ///
    /// # Errors
    /// If a path is not writable, the file of met targets is invalid, or `--save` finds no commit.
    pub(super) fn prepare(
        args: &Args,
        experiment: &Experiment,
        nodes: usize,
    ) -> Result<Self, Failure> {
        let met = args
            .met
            .clone()
            .unwrap_or_else(|| checkout::file("tests/sim/met.toml"));
        if args.met.is_some() && !args.record && !met.exists() {
            return Err(Failure::usage(format!(
                "the file of met targets {} is not there; name another one, or make it with \
                 --record",
                met.display()
            )));
        }
        let saved = if args.save {
            Some(prepare_save(experiment.name, nodes)?)
        } else {
            None
        };
        let outputs = Self {
            plot: args.plot.clone(),
            saved,
            met: Met::read(&met)?,
            record: args.record.then_some(met),
        };
        if let Some(path) = &outputs.plot {
            replace::probe(path).map_err(|error| unwritable(path, &error, "--plot"))?;
        }
        if let Some(path) = &outputs.record {
            replace::probe(path).map_err(|error| unwritable(path, &error, "--met"))?;
        }
        Ok(outputs)
    }

    /// Writes all files. Returns a message for each, and the first error.
    pub(super) fn write(
        &mut self,
        title: &str,
        figures: &Figures,
        charts: &[Chart],
    ) -> (Vec<String>, Result<(), Failure>) {
        let mut messages = Vec::new();
        let mut result = Ok(());
        let mut note = |path: &Path, flag, written: io::Result<String>| match written {
            Ok(line) => messages.push(line),
            Err(error) if result.is_ok() => result = Err(unwritable(path, &error, flag)),
            Err(_) => {}
        };
        if let Some(path) = &self.plot {
            note(path, "--plot", draw(path, title, figures, charts));
        }
        if let Some((path, commit)) = &self.saved {
            note(path, "--save", save(path, commit, figures));
        }
        if let Some(path) = &self.record {
            note(path, "--met", record(path, &mut self.met, figures));
        }
        (messages, result)
    }
}

/// Returns the file for `--save` and the commit of the checkout.
fn prepare_save(experiment: &str, nodes: usize) -> Result<(PathBuf, String), Failure> {
    let commit = checkout::commit().map_err(|error| {
        Failure::usage(format!(
            "--save needs the commit of the checkout, but git failed: {error}"
        ))
    })?;
    let path = Saved::path(experiment, nodes);
    path.parent()
        .map_or(Ok(()), fs::create_dir_all)
        .and_then(|()| replace::probe(&path))
        .map_err(|error| unwritable(&path, &error, "--save"))?;
    Ok((path, commit))
}

fn draw(path: &Path, title: &str, figures: &Figures, charts: &[Chart]) -> io::Result<String> {
    let shown = path.display();
    if charts.is_empty() {
        return Ok(format!("there is no chart, so {shown} was not written"));
    }
    let mut about = format!(
        "{} nodes, seed {}",
        grouped(figures.nodes as u64),
        figures.seed
    );
    if figures.seeds > 1 {
        about.push_str(&format!(", the first of {}", figures.seeds));
    }
    let svg = plot::draw(title, &about, charts).map_err(io::Error::other)?;
    replace::write(path, svg.as_bytes())?;
    Ok(format!("plot: {shown}"))
}

fn save(path: &Path, commit: &str, figures: &Figures) -> io::Result<String> {
    let saved = Saved {
        commit: commit.to_owned(),
        figures: figures.clone(),
    };
    let mut bytes = serde_json::to_vec_pretty(&saved)?;
    bytes.push(b'\n');
    replace::write(path, &bytes)?;
    Ok(format!("saved in {}, with commit {commit}", path.display()))
}

fn record(path: &Path, met: &mut Met, figures: &Figures) -> io::Result<String> {
    let added = met.record(figures);
    // A file that would not change is left alone.
    if added > 0 {
        met.write(path)?;
    }
    Ok(format!("{added} more targets in {}", path.display()))
}

fn unwritable(path: &Path, error: &io::Error, flag: &str) -> Failure {
    Failure::usage(format!(
        "{} cannot be written for {flag}: {error}",
        path.display()
    ))
}
