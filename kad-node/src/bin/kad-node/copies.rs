//! What commands say about the copies of a write, and what to do about missing ones.

use kad_node::CopyCount;
use serde_json::{Value, json};

/// Adds the copies to the fields of a result.
pub(crate) fn with_copies(mut fields: Value, count: &CopyCount) -> Value {
    fields["copies"] = count.copies.into();
    fields["wanted"] = count.wanted.into();
    if let Some(subnets) = count.subnets {
        fields["subnets"] = subnets.into();
    }
    if let Some(warning) = warning(count) {
        fields["warning"] = warning.into();
        fields["missing"] = json!({
            "full": count.full,
            "failing": count.failing,
            "refusing": count.refusing,
            "unreachable": count.unreachable,
        });
    }
    fields
}

/// The warning for a write that has succeeded without all of its copies.
pub(crate) fn warning(count: &CopyCount) -> Option<String> {
    (!count.is_complete()).then(|| format!("stored with only {count}; {}", remedy(count)))
}

/// What to do about the nodes that took no copy.
pub(crate) fn remedy(count: &CopyCount) -> String {
    let remedies = match count.subnets {
        None => [
            "raise --max-storage on the full nodes, make space on their disks, or add a node",
            "see 'kad-node status' on the failing nodes",
            "check the deny lists and clocks of the nodes",
            "start the unreachable nodes, or run 'kad-node forget ID' for one that is gone for good",
        ],
        Some(_) => [
            "try again later, or add nodes with more --max-storage",
            "try again later",
            "check this machine's clock",
            "check this machine's connection",
        ],
    };
    let nodes = [count.full, count.failing, count.refusing, count.unreachable];
    let fitting = nodes.into_iter().zip(remedies).filter(|(nodes, _)| *nodes > 0);
    let fitting: Vec<&str> = fitting.map(|(_, remedy)| remedy).collect();
    match fitting.is_empty() {
        true => "add nodes".to_owned(),
        false => fitting.join("; "),
    }
}
