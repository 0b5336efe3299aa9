//! Tests of the output of experiments.

use std::fs;

use serde_json::Value;

use crate::command::process::{EXPERIMENT, NODES, kad_sim, run_in};

#[test]
fn every_experiment_is_listed_in_text_and_json() {
    let names = kad_sim(&["list", "--names"]).done().out();
    assert!(names.lines().any(|name| name == EXPERIMENT), "{names}");
    let table = kad_sim(&["list"]).done().out();
    let object = kad_sim(&["list", "--json"]).done().json();
    for (name, listed) in names
        .lines()
        .zip(object["experiments"].as_array().expect("a list"))
    {
        assert_eq!(listed["name"], name);
        assert!(
            table.contains(name) && listed["nodes"].is_u64() && listed["small"].is_u64(),
            "{listed}"
        );
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc")]
fn the_json_output_has_all_fields() {
    let object = kad_sim(&["run", EXPERIMENT, "--nodes", NODES, "--seed", "7", "--json"])
        .done()
        .json();
    assert_eq!(
        (&object["experiment"], &object["seed"]),
        (&EXPERIMENT.into(), &7.into())
    );
    assert_eq!(
        (&object["nodes"], &object["seeds"]),
        (&NODES.parse().unwrap_or(0).into(), &1.into())
    );
    let hash = object["trace_hash"].as_str().expect("a string");
    assert!(
        hash.len() == 16 && u64::from_str_radix(hash, 16).is_ok(),
        "{hash}"
    );
    for number in ["wall_s", "peak_rss_mib", "events", "events_per_s"] {
        assert!(
            object[number].as_f64().is_some_and(|number| number > 0.0),
            "{number} in {object}"
        );
    }
    let rows = object["rows"].as_array().expect("a list");
    assert!(!rows.is_empty() && object["notes"].is_array());
    for row in rows {
        for field in ["metric", "unit", "reference", "target", "result", "met"] {
            assert!(row.get(field).is_some(), "{field} in {row}");
        }
        assert_eq!(row["met"].is_null(), row["target"].is_null(), "{row}");
    }
    assert!(object.get("per_seed").is_none(), "there is one seed");
}

#[test]
fn the_text_output_has_a_table_and_the_cost_of_the_run() {
    let out = kad_sim(&["run", EXPERIMENT, "--nodes", NODES]).done().out();
    for words in [
        "metric",
        "reference",
        "target",
        "result",
        "met",
        "200 nodes, seed 1, trace ",
        "events/s",
        "at the peak",
    ] {
        assert!(out.contains(words), "{words} is missing:\n{out}");
    }
}

/// The JSON output of a run with the fewest nodes.
fn quick(arguments: &[&str]) -> Value {
    let arguments = [&["run", EXPERIMENT, "--nodes", NODES, "--json"], arguments].concat();
    kad_sim(&arguments).done().json()
}

#[test]
fn the_same_seed_gives_the_same_hash_and_another_seed_another() {
    let [first, again, other] = ["5", "5", "6"].map(|seed| quick(&["--seed", seed]));
    assert_eq!(first["trace_hash"], again["trace_hash"]);
    assert_eq!(first["rows"], again["rows"]);
    assert_ne!(first["trace_hash"], other["trace_hash"]);
}

#[test]
fn results_do_not_depend_on_the_number_of_threads() {
    let [one, three] =
        ["1", "3"].map(|threads| quick(&["--seeds", "5", "--seed", "2", "--threads", threads]));
    assert_eq!(one["trace_hash"], three["trace_hash"]);
    assert_eq!(one["rows"], three["rows"]);
    let seeds = three["per_seed"].as_array().expect("a list");
    assert_eq!(
        seeds
            .iter()
            .map(|seed| seed["seed"].clone())
            .collect::<Vec<_>>(),
        [2, 3, 4, 5, 6]
    );
    assert_eq!(
        seeds[3]["trace_hash"],
        quick(&["--seed", "5"])["trace_hash"]
    );
    let mut mean = 0.0;
    for seed in seeds {
        mean += seed["results"][0]["result"].as_f64().expect("a number") / 5.0;
    }
    let row = &three["rows"][0];
    let number = |field: &str| row[field].as_f64().expect("a number");
    assert!((number("result") - mean).abs() < 1e-6, "{row}");
    assert!(number("low") <= number("result") && number("result") <= number("high"));
}

#[test]
fn a_plot_shows_the_charts_of_the_first_seed() {
    let folder = tempfile::tempdir().expect("a folder for files");
    let run = [
        "run", EXPERIMENT, "--nodes", NODES, "--plot", "p.svg", "--seeds", "2", "--seed", "4",
    ];
    let out = run_in(folder.path(), &run).done().out();
    assert!(out.contains("plot: p.svg"), "{out}");
    let svg = fs::read_to_string(folder.path().join("p.svg")).expect("it was written");
    for words in [
        "<svg",
        "</svg>",
        EXPERIMENT,
        "200 nodes, seed 4, the first of 2",
        "mean hops",
    ] {
        assert!(svg.contains(words), "{words} is missing");
    }
    let files = fs::read_dir(folder.path())
        .expect("it can be listed")
        .count();
    assert_eq!(files, 1, "only the plot is there");
}
