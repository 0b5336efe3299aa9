//! The examples do what they say.

#[path = "../examples/udp.rs"]
mod udp;

#[test]
fn nodes_over_udp_join_store_and_read() {
    udp::main().expect("the value is found");
}
