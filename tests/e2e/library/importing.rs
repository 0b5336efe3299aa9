//! The input of an import: repeated keys, expired pairs, and files in other forms.

use kad_node::pairs::{ImportError, MAX_FAILED_LINES};
use kad_node::testing;
use tokio::io::{BufReader, repeat};

use super::listing::{export, incomplete};
use super::permanence::cluster;
use super::quorums::start;
use crate::support::{HOUR, value_of};

const CITY: &str = r#"{"key":"city","value":"Köln"}"#;
const RIVER: &str = r#"{"key":"river","value":"Rhein"}"#;

#[test]
fn the_last_line_of_a_key_wins_across_buffers() {
    testing::run(1, async |network| {
        let nodes = start(&network, 3, cluster()).await;
        let expires = network.now() + HOUR;

        // A buffer has 16,384 lines.
        let mut input = format!("{CITY}\n");
        for number in 1..=33_000 {
            input += &format!("{{\"key\":\"counter\",\"value\":\"{number}\"}}\n");
        }
        input += &format!(
            r#"{{"key":"city","value":"Bonn","expires":{}}}"#,
            expires.as_secs()
        );

        let imported = nodes[0].pairs().import(input.as_bytes()).await.unwrap();
        assert_eq!(imported.stored, 33_002);
        assert_eq!(value_of(&nodes[1], "counter").await.unwrap(), "33000");
        assert_eq!(value_of(&nodes[1], "city").await.unwrap(), "Bonn");
    });
}

#[test]
fn an_input_fails_if_all_its_pairs_have_expired_but_not_if_it_is_empty() {
    testing::run(2, async |network| {
        let node = start(&network, 1, cluster()).await.remove(0);
        let expired = r#"{"key":"city","value":"old","expires":1}"#;

        let result = node.pairs().import(expired.as_bytes()).await;
        assert!(
            matches!(&result, Err(ImportError::Expired(imported)) if imported.expired == 1),
            "{result:?}"
        );
        assert_eq!(node.pairs().import(&b"\n"[..]).await.unwrap().stored, 0);

        let input = format!("{CITY}\n{expired}");
        let imported = node.pairs().import(input.as_bytes()).await.unwrap();
        assert_eq!((imported.stored, imported.expired), (1, 1));
        assert_eq!(value_of(&node, "city").await.unwrap(), "Köln");
    });
}

#[test]
fn byte_order_marks_crlf_and_blank_lines_give_the_result_of_a_clean_file() {
    for input in [
        format!("\u{feff}{CITY}\n{RIVER}"),
        format!("\u{feff}\r\n{CITY}\r\n \t\r\n{RIVER}\r\n\r\n"),
        format!("\u{feff}{CITY}\n\u{feff}{RIVER}\n"),
    ] {
        testing::run(3, async |network| {
            let node = start(&network, 1, cluster()).await.remove(0);
            assert_eq!(
                node.pairs().import(input.as_bytes()).await.unwrap().stored,
                2
            );

            let mut exported = export(&node, "").await.unwrap();
            exported.sort_unstable();
            assert_eq!(exported.concat(), format!("{CITY}\n{RIVER}\n"));
        });
    }
}

#[test]
fn an_input_in_another_format_gets_one_message_and_stores_nothing() {
    testing::run(4, async |network| {
        let node = start(&network, 1, cluster()).await.remove(0);
        let clean = format!("\u{feff}{CITY}\n{RIVER}\n");
        let utf16 = Vec::from_iter(clean.encode_utf16().flat_map(u16::to_le_bytes));
        let long_array = format!("[{}{RIVER}]", format!("{CITY},").repeat(20_000));

        for (input, cause) in [
            (utf16, "the line is not UTF-8"),
            (
                format!("[\n{CITY},\n{RIVER}\n]").into(),
                "expected an object, not a JSON array",
            ),
            (long_array.into(), "expected an object, not a JSON array"),
            (
                format!("{CITY}\r{RIVER}\r").into(),
                "the line is not one JSON object",
            ),
            (
                "key,value\ncity,Köln\n".into(),
                "the line is not one JSON object",
            ),
            (
                r#"{"key":"k","value":"v","expires":1799500000.0}"#.into(),
                "`expires` must be a whole number of seconds since 1970",
            ),
        ] {
            let imported = incomplete(&node, input).await;
            assert!(imported.has_stopped);
            let [failed] = imported.failed.try_into().unwrap();
            assert_eq!(failed.error.to_string(), format!("invalid pair: {cause}"));
        }
        assert_eq!(export(&node, "").await.unwrap().len(), 0);

        let endless = node.pairs().import(BufReader::new(repeat(b'x'))).await;
        assert!(
            matches!(endless, Err(ImportError::Incomplete(_))),
            "{endless:?}"
        );
    });
}

#[test]
fn the_report_of_bad_lines_is_bounded_and_the_pairs_before_them_are_stored() {
    testing::run(5, async |network| {
        let node = start(&network, 1, cluster()).await.remove(0);
        let long = "x".repeat(100_000);
        let input = [
            CITY.to_owned(),
            format!(r#""{long}""#),
            format!(r#"{{"{long}":1}}"#),
            format!(r#"{{"key":"k","value":"v","expires":"{long}"}}"#),
            "x\n".repeat(5000),
            RIVER.to_owned(),
        ];

        let imported = incomplete(&node, input.join("\n")).await;
        assert!(imported.has_stopped);
        assert_eq!((imported.stored, imported.lines), (1, 1001));
        assert_eq!(imported.failed.len(), MAX_FAILED_LINES);
        for failed in imported.failed {
            assert!(failed.error.to_string().len() < 200, "line {}", failed.line);
        }

        // These lines fail together, when their buffer is written.
        let too_late = r#"{"key":"k","value":"v","expires":99999999999}"#;
        let imported = incomplete(&node, format!("{too_late}\n").repeat(1500)).await;
        assert_eq!(imported.failures, 1500);
        let listed = imported.failed.iter().map(|failed| failed.line);
        assert!(listed.eq(1..=1000));
    });
}
