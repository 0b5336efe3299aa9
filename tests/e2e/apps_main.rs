//! The test target `apps`: the applications through their public interface. Only
//! `cargo test --test apps` compiles and runs it.

mod apps {
    mod damage;
    mod family;
    mod files;
    mod member_histories;
    mod members;
    mod names;
    mod pin_health;
    mod pin_owners;
    mod pins;
    mod ranges;
    mod services;
    mod shared_pins;
    mod slow_uplink;
}
#[allow(dead_code, unused_imports, reason = "the target `e2e` uses the rest")]
mod support;
