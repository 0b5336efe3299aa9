//! Checks of the parser of TXT records, for the target `text` of `tests/fuzz`.

use mdns_sd::ServiceInfo;

use super::service;

/// Reads the bytes as the TXT record of a service in the network `fuzz`, and returns whether they
/// describe a peer.
///
/// # Panics
/// If the peer has a network, an id or an address that the service does not have.
#[must_use]
pub fn check(txt: &[u8]) -> bool {
    let service = ServiceInfo::new(
        "_nkad._udp.local.",
        "peer",
        "peer.local.",
        "10.0.0.1,fd00::1",
        4000,
        None,
    );
    let mut service = service.expect("a valid service").as_resolved_service();
    service.txt_properties = txt.into();
    let Some(peer) = service::read(&service, "fuzz") else {
        return false;
    };
    let text = String::from_utf8_lossy(txt).to_ascii_lowercase();
    assert!(text.contains("net=fuzz") && text.contains(&format!("id={}", peer.id)));
    assert!(!peer.is_server || text.contains("serves=1"));
    assert_eq!(peer.addresses.len(), 2);
    assert!(peer.addresses.contains(&([10, 0, 0, 1], 4000).into()));
    true
}
