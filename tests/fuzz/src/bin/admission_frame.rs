//! INTRODUCE and its answers: a valid frame survives a round trip.
#![no_main]

use bytes::Bytes;
use kad_net::wire::admission::{Introduce, Introduction};

kad_fuzz::target!(seeds, check);

fn seeds() -> Vec<Vec<u8>> {
    let frames = [
        Introduce::Metadata("version 2".into()).encode(),
        Introduce::Proof("proof".into()).encode(),
        Introduction::Metadata(vec![7; 300].into()).encode(),
        Introduction::NotAdmitted("notice".into()).encode(),
    ];
    frames.map(|frame| frame.unwrap().to_vec()).into()
}

fn check(input: &[u8]) -> bool {
    let frame = Bytes::copy_from_slice(input);
    match (Introduce::decode(&frame), Introduction::decode(&frame)) {
        (Ok(request), _) => assert_eq!(Introduce::decode(&request.encode().unwrap()), Ok(request)),
        (_, Ok(answer)) => assert_eq!(Introduction::decode(&answer.encode().unwrap()), Ok(answer)),
        _ => return false,
    }
    true
}
