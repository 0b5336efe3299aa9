//! Several instances of a service behind one node announce themselves, and withdraw alone.

use kad_node::{Listing, Node, NodeError, Provider, RecordError, testing, topic_key};

use super::quorums::start;
use crate::support::{DAY, HOUR, pass};

fn payloads(providers: &Listing<Provider>) -> Vec<(&[u8], &[u8])> {
    let mut all = Vec::from_iter(
        providers
            .iter()
            .map(|one| (&one.instance[..], &one.payload[..])),
    );
    all.sort_unstable();
    all
}

#[test]
fn each_instance_has_its_own_announcement_lease_and_withdrawal() {
    testing::run(1, async |network| {
        let nodes = start(&network, 4, Node::builder()).await;
        let topic = topic_key("api");
        let providers = nodes[0].providers();
        for (instance, port) in [("", "8000"), ("a", "8001"), ("b", "8002")] {
            let announcement = providers.announce(topic).instance(instance).payload(port);
            announcement.ttl(DAY).republish().await.unwrap();
        }
        let mut watch = nodes[1].providers().watch(topic);
        assert_eq!(watch.next().await.unwrap().unwrap().len(), 3);

        providers.withdraw(topic).instance("b").await.unwrap();
        let expected: [(&[u8], &[u8]); 2] = [(b"", b"8000"), (b"a", b"8001")];
        assert_eq!(payloads(&watch.next().await.unwrap().unwrap()), expected);

        pass(&network, 9 * DAY).await;
        let found = nodes[2].providers().get(topic).await.unwrap();
        assert_eq!(payloads(&found), expected);
        assert!(
            found
                .iter()
                .all(|one| one.id == nodes[0].id() && one.address.is_some())
        );

        let long = providers.announce(topic).instance([0; 65]).ttl(HOUR).await;
        assert!(
            matches!(long, Err(NodeError::Record(RecordError::InstanceTooLong))),
            "{long:?}"
        );
    });
}
