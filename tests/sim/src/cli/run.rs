//! `kad-sim run`: validates all input, then runs an experiment.

mod outputs;
mod parallelism;

use std::path::PathBuf;
use std::time::Instant;

use kad_sim::batch::BatchError;
use kad_sim::experiments::{self, Experiment, MAX_NODES, MIN_NODES};
use kad_sim::{AccessLinks, Plan, Summary};
use serde_json::json;

use self::outputs::Outputs;
use super::figures::Figures;
use super::machine;
use super::progress::Bars;
use super::reply::{Answer, Failure};
use super::table::grouped;

/// The maximum number of seeds, as all reports stay in memory until the last run has ended.
const MAX_SEEDS: u64 = 100_000;

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  kad-sim run hop-law
  kad-sim run hop-law --nodes 10000 --seed 7 --plot hops.svg
  kad-sim run hop-law --small --seeds 3 --json
  kad-sim run durability --access mixed

Exit status 1 if a target that was once met with these nodes and seeds (tests/sim/met.toml) is missed.")]
pub(crate) struct Args {
    /// An experiment from 'kad-sim list'
    experiment: String,
    /// Number of nodes [default: the experiment's full size]
    #[arg(long, value_name = "N", conflicts_with = "small")]
    nodes: Option<u64>,
    /// Use the small network size of continuous integration
    #[arg(long)]
    small: bool,
    /// Random seed; the same seed gives the same run
    #[arg(long, value_name = "S", default_value_t = 1)]
    seed: u64,
    /// Number of consecutive seeds to run; results are means over them
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=MAX_SEEDS))]
    seeds: u64,
    /// Put the nodes behind access links with a rate and a queue: adsl, cable, fibre, mobile,
    /// satellite, or mixed [default: unlimited bandwidth]
    #[arg(long, value_name = "LINK", conflicts_with_all = ["save", "record"])]
    access: Option<AccessLinks>,
    /// Number of seeds to run in parallel; does not affect results [default: as many as cores and
    /// memory allow]
    #[arg(long, value_name = "T", value_parser = clap::value_parser!(u64).range(1..=1024))]
    threads: Option<u64>,
    /// Draw the charts of the first seed
    #[arg(long, value_name = "FILE.svg")]
    plot: Option<PathBuf>,
    /// Save the results and the commit in tests/sim/results, for 'kad-sim docs'
    #[arg(long)]
    save: bool,
    /// Add the targets that this run meets to the file of met targets
    #[arg(long)]
    record: bool,
    /// The file of met targets [default: tests/sim/met.toml]
    #[arg(long, value_name = "FILE")]
    met: Option<PathBuf>,
}

pub(crate) fn execute(args: &Args, json: bool) -> Result<Answer, Failure> {
    let experiment = find_experiment(&args.experiment)?;
    let nodes = node_count(args, experiment)?;
    if args.seed.checked_add(args.seeds - 1).is_none() {
        return Err(Failure::usage(format!(
            "there are no {} seeds from {} on; the last one is {}",
            args.seeds,
            args.seed,
            u64::MAX
        )));
    }
    let seeds = args.seeds as usize;
    let mut outputs = Outputs::prepare(args, experiment, nodes)?;
    let plan = Plan {
        nodes,
        seed: args.seed,
        seeds,
        access: args.access.unwrap_or_default(),
        threads: parallelism::threads(
            (experiment.memory)(nodes),
            seeds,
            args.threads,
            machine::available_memory(),
        )?,
    };

    let began = Instant::now();
    let bars = Bars::new(seeds, json);
    let runs = plan
        .run(experiment, &|seed| bars.add(seed))
        .map_err(|error| match &error {
            BatchError::Panicked { seed, .. } => {
                let replay_command = replay_command(
                    args,
                    &Plan {
                        seed: *seed,
                        seeds: 1,
                        ..plan
                    },
                );
                Failure::negative(format!("{error}; replay: {replay_command}"))
            }
            _ => Failure::usage(format!("{error}; give fewer --threads")),
        })?;
    drop(bars);
    let summary = Summary::of(&runs);
    let cost = (began.elapsed().as_secs_f64(), machine::peak_memory());
    let figures = Figures::new(experiment.name, nodes, (args.seed, &runs), &summary, cost);

    let comparison = outputs.met.compare(&figures);
    let title = format!("{}: {}", experiment.name, experiment.question);
    let (messages, written) = outputs.write(&title, &figures, &summary.charts);
    let headline = format!("{title}\nreferences: {}", experiment.source);
    let text = [
        vec![figures.text(&headline)],
        messages,
        comparison.messages(),
    ]
    .concat()
    .join("\n");
    let mut object = serde_json::to_value(&figures).unwrap_or_default();
    object["lost"] = json!(comparison.regressions);
    let answer = Answer::new(object, text);
    if let Err(failure) = written {
        // Prints the results even though a file could not be written.
        answer.print(json);
        return Err(failure);
    }
    let replay_command = replay_command(args, &plan);
    let replay = |regressions| format!("{regressions}; replay: {replay_command}");
    Ok(answer.negative(comparison.regressions.into_iter().map(replay).collect()))
}

fn find_experiment(name: &str) -> Result<&'static Experiment, Failure> {
    experiments::find(name).ok_or_else(|| {
        let names: Vec<_> = experiments::ALL.iter().map(|known| known.name).collect();
        Failure::usage(format!(
            "there is no experiment '{name}'; there are {}",
            names.join(", ")
        ))
    })
}

/// The number of nodes of the run, checked against the limits of the simulator.
fn node_count(args: &Args, experiment: &Experiment) -> Result<usize, Failure> {
    let nodes = match args.nodes {
        Some(nodes) => usize::try_from(nodes).unwrap_or(usize::MAX),
        None if args.small => experiment.small,
        None => experiment.nodes,
    };

    let count = grouped(nodes as u64);
    if nodes < MIN_NODES {
        return Err(Failure::usage(format!(
            "{count} nodes are too few: {} needs at least {MIN_NODES}; give more with --nodes",
            experiment.name
        )));
    }
    if nodes > MAX_NODES {
        return Err(Failure::usage(format!(
            "{count} nodes are too many: a simulation numbers no more than {}; give fewer with \
             --nodes",
            grouped(MAX_NODES as u64)
        )));
    }
    Ok(nodes)
}

/// The command that repeats a run.
fn replay_command(args: &Args, plan: &Plan) -> String {
    let mut command = format!(
        "kad-sim run {} --nodes {} --seed {}",
        args.experiment, plan.nodes, plan.seed
    );
    if plan.seeds > 1 {
        command.push_str(&format!(" --seeds {}", plan.seeds));
    }
    if plan.access != AccessLinks::Ideal {
        command.push_str(&format!(" --access {}", plan.access));
    }
    command
}
