//! Messages in a serde format: a request that verifies is within the limits of the codec.
#![no_main]

use kad_core::protocol::{Request, Response};
use kad_core::record::RawRecord;
use kad_fuzz::frames::{NOW, codec, json_seeds, rules};

kad_fuzz::target!(json_seeds, check);

fn check(input: &[u8]) -> bool {
    if let Ok(response) = serde_json::from_slice::<Response<u32, RawRecord>>(input) {
        return response.verify(&rules(), NOW).is_ok();
    }
    let Ok(request) = serde_json::from_slice::<Request<RawRecord>>(input) else {
        return false;
    };
    let Ok(request) = request.verify(&rules(), NOW) else {
        return false;
    };
    // The codec sends no refused record.
    let has_refused = matches!(&request, Request::Store { entries, .. } if entries.iter().any(|entry| entry.record.is_err()));
    assert!(has_refused || codec().encode_request(NOW, false, &request).is_ok());
    true
}
