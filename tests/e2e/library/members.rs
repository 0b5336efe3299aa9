//! Adding and revoking members in the library.

use std::time::Duration;

use kad_node::members::{MemberError, MemberOptions};
use kad_node::{ConnectionError, Protocol};
use tokio::time::timeout;

use crate::members::{authority, network};

#[tokio::test]
async fn a_revocation_ends_the_connections_of_applications_at_other_members() {
    let [server, home, stolen] = network(["server", "home", "stolen"]).await;
    let protocol: Protocol = "chat/1".parse().unwrap();
    let _listener = stolen.listen(protocol.clone()).unwrap();
    let connection = home.connect(stolen.id(), protocol).await.unwrap();
    // A thief's node would not close anything by itself.
    assert!(stolen.blackhole());
    server
        .members()
        .revoke(&authority(), &stolen.id().into())
        .await
        .unwrap();
    let closed = timeout(Duration::from_secs(60), connection.closed()).await;
    assert_eq!(closed, Ok(ConnectionError::Revoked));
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
