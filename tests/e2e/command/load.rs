//! Puts make all their replicas while nodes pause, and while many commands use one node.

use std::thread;
use std::time::Duration;

use crate::command::machines::{LARGE, Machines};
use crate::command::process::{kad_node, outcome, path};

/// Starts puts through one of three nodes, all concurrently.
fn put_at_once(count: usize, bytes: usize) {
    let mut machines = Machines::start(&[LARGE; 3]);
    let puts: Vec<_> = (0..count).map(|_| machines.start_put(0, bytes)).collect();
    assert!(machines.all[0].run(&["status", "--alive"]).status.success());
    for put in puts {
        assert_eq!(machines.finish_put(put).json()["replicas"], 3);
    }
    machines.assert_readable(1);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
fn thirty_two_concurrent_puts_make_all_replicas() {
    put_at_once(32, 300_000);
}

#[test]
#[ignore = "slow: .ci/long slow"]
fn fifty_large_and_two_hundred_small_concurrent_puts_make_all_replicas() {
    put_at_once(50, 2_000_000);
    put_at_once(200, 1000);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: loopback aliases")]
fn pauses_of_all_servers_fail_no_put() {
    for servers in [1, 3] {
        let mut machines = Machines::start(&vec![LARGE; servers]);
        let file = machines.file(8_000_000);
        let mut command = kad_node();
        command.args([
            "file",
            "put",
            "--json",
            path(&file),
            "--bootstrap",
            &machines.all[0].address,
        ]);
        let put = command.spawn().unwrap();
        let put = thread::spawn(move || outcome(put));
        while !put.is_finished() {
            thread::sleep(Duration::from_millis(100));
            Machines::pause(&machines.all);
        }
        assert_eq!(put.join().unwrap().json()["replicas"], servers);
    }
}
