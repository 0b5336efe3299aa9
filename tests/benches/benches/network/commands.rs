//! Puts and gets of pairs that another program requests. `tests/peers/pairs.py` describes the input
//! and the output.

use std::io;
use std::time::Instant;

use kad_node::{Node, NodeError};
use serde_json::json;

use crate::{Measured, millis};

enum Operation {
    Put { value: String },
    GetNewest,
    GetFirst,
}

/// Starts a task for each line of standard input. Blocks the thread until the input ends.
pub(crate) fn serve(nodes: &[Node]) -> Measured {
    println!("{{}}");
    for line in io::stdin().lines() {
        let line = line?;
        let words: Vec<_> = line.split(' ').collect();
        let (number, key, operation) = match words[..] {
            ["put", number, key, value] => {
                let value = value.to_owned();
                (number, key, Operation::Put { value })
            }
            ["get", number, key] => (number, key, Operation::GetNewest),
            ["first", number, key] => (number, key, Operation::GetFirst),
            _ => return Err(format!("invalid command: {line}").into()),
        };

        let node = nodes.get(number.parse::<usize>()?).ok_or("unknown node")?;
        tokio::spawn(measure(node.clone(), key.to_owned(), operation));
    }
    Ok(())
}

async fn measure(node: Node, key: String, operation: Operation) {
    let started_at = Instant::now();
    let result = execute(&node, &key, operation).await;
    let ms = millis(started_at.elapsed());

    if let Err(error) = &result {
        eprintln!("error: {key}: {error}");
    }
    let is_ok = result.is_ok();
    let value = result.unwrap_or_default();
    let line = json!({ "key": key, "ms": ms, "ok": is_ok, "value": value });
    println!("{line}");
}

/// Returns the value that was read, or an empty string.
async fn execute(node: &Node, key: &str, operation: Operation) -> Result<String, NodeError> {
    let pair = match operation {
        Operation::Put { value } => {
            node.put(key, value).await?;
            None
        }
        Operation::GetNewest => node.get(key).await?,
        Operation::GetFirst => node.get(key).quorum(1).await?,
    };
    let value = pair.map(|pair| pair.value).unwrap_or_default();
    Ok(String::from_utf8_lossy(&value).into_owned())
}
