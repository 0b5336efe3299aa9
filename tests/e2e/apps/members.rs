//! Adding and revoking members in the library.

use std::time::Duration;

use kad_node::members::{MemberError, MemberOptions};
use kad_node::net::ConnectionError;
use kad_node::{Apps, Node, Protocol, testing};
use tokio::time::timeout;

use crate::support::apps::{StartApp as _, app};
use crate::support::members::{authority, join_file, network};
use crate::support::{MINUTE, has_contact, replicas};

#[tokio::test]
async fn a_revocation_ends_the_connections_of_applications_at_other_members() {
    let [server, home, stolen] = network(["server", "home", "stolen"]).await;
    let protocol: Protocol = "chat/1".parse().unwrap();
    let _listener = stolen.listen(protocol.clone()).unwrap();
    let connection = home.connect(stolen.id(), protocol).await.unwrap();
    // A thief's node would not close anything by itself.
    assert!(kad_node::unstable::Internals::of(&stolen).blackhole());
    server
        .members()
        .revoke(&authority(), &stolen.id().into())
        .await
        .unwrap();
    let closed = timeout(Duration::from_secs(60), connection.closed()).await;
    assert_eq!(closed, Ok(ConnectionError::NotAdmitted));
}

#[tokio::test]
async fn of_two_concurrent_additions_of_a_name_one_is_refused() {
    let [server] = network(["server"]).await;
    let authority = authority();
    let members = server.members();
    let add = || {
        members.add(
            &authority,
            "home".parse().unwrap(),
            MemberOptions::default(),
        )
    };
    let results = tokio::join!(add(), add());
    assert!(
        matches!(
            results,
            (Ok(_), Err(MemberError::NameTaken(_))) | (Err(MemberError::NameTaken(_)), Ok(_))
        ),
        "{results:?}"
    );
}

#[test]
fn members_refuse_strangers_and_a_revoked_member_on_another_transport() {
    testing::run(1, async |network| {
        network.set_latency(Duration::from_millis(30)..=Duration::from_millis(70));
        let mut nodes = Vec::new();
        for name in ["server", "home", "office", "stolen"] {
            let builder = Apps::new()
                .membership(join_file(name, true))
                .attach(Node::builder());
            nodes.push(network.start_app(builder).await.unwrap());
        }
        network.sleep(MINUTE).await;
        assert_eq!(nodes[0].members().list().await.unwrap().len(), 4);
        let stranger = network.start(Node::builder()).await.unwrap();
        assert!(stranger.ping(nodes[0].local().clone()).await.is_err());
        assert!(nodes[0].ping(stranger.local().clone()).await.is_err());

        // The member is off during its revocation, and is notified by its first refusal.
        let stolen = nodes.pop().unwrap();
        let id = stolen.id();
        network.crash(&stolen).await;
        nodes[0]
            .members()
            .revoke(&authority(), &id.into())
            .await
            .unwrap();
        network.sleep(MINUTE).await;
        let stolen = network.restart_app(&stolen).await.unwrap();
        network.sleep(MINUTE).await;
        assert!(stolen.members().is_revoked(id));
        for node in &nodes {
            assert!(!node.peers().unban(id).await.unwrap());
            assert!(!has_contact(node, id).await);
            assert!(stolen.ping(node.local().clone()).await.is_err());
        }
        assert!(stolen.immutable().put("loot").await.is_err());
        let stored = nodes[1]
            .immutable()
            .put("value")
            .wait_for_all()
            .await
            .unwrap();
        assert_eq!(replicas(&nodes, stored.key).await, 3);
    });
}

#[test]
fn a_member_with_a_new_disk_is_ready_only_once_it_has_the_list_of_members() {
    testing::run(2, async |network| {
        network.set_latency(Duration::from_millis(30)..=Duration::from_millis(70));
        let member = |name, has_other_members| {
            let mut file = join_file(name, true);
            file.has_other_members = has_other_members;
            Apps::new().membership(file).attach(Node::builder())
        };
        let server = network.start_app(member("server", false)).await.unwrap();
        server.diagnostics().ready().await.unwrap();
        network.start_app(member("home", true)).await.unwrap();
        network.sleep(MINUTE).await;
        server.diagnostics().ready().await.unwrap();

        // The first member has no bootstrap node, and waits until the other member contacts it.
        let new = network.spawn_at(network.address(&server), member("server", true));
        let new = app(new.await.unwrap());
        new.joined().await.unwrap_err();
        let ready = async {
            while new.diagnostics().ready().await.is_err() {
                network.sleep(Duration::from_millis(20)).await;
            }
        };
        timeout(MINUTE, ready).await.unwrap();
        assert_eq!(new.members().certificates().len(), 2);
    });
}
