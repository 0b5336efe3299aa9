//! Services: names, admission, limits and failover.

use std::time::Duration;

use futures::future::join_all;
use kad_node::services::{
    Naming, Service, ServiceError, ServiceState, Target, Tunnel, TunnelError,
};
use kad_node::unstable::Internals;
use kad_node::{AppNode, topic_key};
use kad_test_support::{eventually, soon};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use crate::support::apps::SpawnApp as _;
use crate::support::members::{authority, builder, join_file, network};

async fn web() -> (Service, TcpListener) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    (
        Service::new(
            "web".parse().unwrap(),
            Target::Port(listener.local_addr().unwrap().port()),
        ),
        listener,
    )
}

async fn echoing_web() -> Service {
    let (service, listener) = web().await;
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let (mut from, mut to) = socket.into_split();
            tokio::spawn(async move { tokio::io::copy(&mut from, &mut to).await });
        }
    });
    service
}

async fn connect(node: &AppNode, address: &str) -> Result<Tunnel, ServiceError> {
    soon(node.services().connect(&address.parse().unwrap())).await
}

async fn refusal(node: &AppNode, address: &str) -> TunnelError {
    match connect(node, address).await {
        Err(ServiceError::Tunnel { source, .. }) => source,
        other => panic!("{other:?}"),
    }
}

async fn echoes(tunnel: &mut Tunnel) -> bool {
    tunnel.write_u8(7).await.is_ok() && soon(tunnel.read_u8()).await.ok() == Some(7)
}

async fn is_cut(tunnel: &mut Tunnel) -> bool {
    soon(tunnel.read_to_end(&mut Vec::new())).await.is_err()
}

#[tokio::test]
async fn a_name_stays_with_its_owner_until_that_member_is_revoked() {
    let [server, home, laptop] = network(["server", "home", "laptop"]).await;
    let web = echoing_web().await;
    home.services().add(web.clone()).await.unwrap();
    server
        .services()
        .add(web.clone().naming(Naming::Qualified))
        .await
        .unwrap();
    for (address, provider) in [("web", &home), ("web@home", &home), ("web@server", &server)] {
        for caller in [&server, &laptop] {
            assert_eq!(
                connect(caller, address).await.unwrap().peer(),
                provider.id()
            );
        }
    }
    home.shutdown().await.unwrap();
    for naming in [Naming::Exclusive, Naming::Shared] {
        let refused = laptop
            .services()
            .add(web.clone().naming(naming))
            .await
            .unwrap_err();
        assert_eq!(refused.to_string(), "the service web belongs to home");
    }
    assert!(matches!(
        laptop.services().remove(&web.name).await,
        Err(ServiceError::Taken { .. })
    ));
    server
        .members()
        .revoke(&authority(), &home.id().into())
        .await
        .unwrap();
    server.services().add(web).await.unwrap();
    assert_eq!(connect(&server, "web").await.unwrap().peer(), server.id());
}

#[tokio::test]
async fn a_name_claimed_on_both_sides_of_a_partition_is_ambiguous() {
    let [home] = network(["home"]).await;
    // The second member waits for a roster, instead of founding a cluster of its own.
    let office = builder(join_file("office", true), &[]).founders(2);
    let office = office.spawn_app().await.unwrap();
    let web = echoing_web().await;
    let both = [home, office];
    for node in &both {
        node.services().add(web.clone()).await.unwrap();
    }
    let laptop = builder(join_file("laptop", true), &both)
        .spawn_app()
        .await
        .unwrap();
    eventually("the name is ambiguous", async || {
        matches!(
            connect(&laptop, "web").await,
            Err(ServiceError::Ambiguous { .. })
        )
    })
    .await;
    both[1].services().remove(&web.name).await.unwrap();
    eventually("one provider is left", async || {
        connect(&laptop, "web")
            .await
            .is_ok_and(|tunnel| tunnel.peer() == both[0].id())
    })
    .await;
}

#[tokio::test]
async fn removing_an_admission_or_a_service_ends_its_tunnels_and_no_others() {
    let [home, laptop, phone] = network(["home", "laptop", "phone"]).await;
    let web = echoing_web().await;
    home.services().add(web.clone()).await.unwrap();
    let mut tunnels =
        join_all([&home, &laptop, &phone].map(async |node| connect(node, "web").await.unwrap()))
            .await;
    let name = home.members().name_of(laptop.id()).unwrap();
    home.services().add(web.clone().allow(name)).await.unwrap();
    assert!(is_cut(&mut tunnels[2]).await);
    assert!(matches!(
        refusal(&phone, "web").await,
        TunnelError::NotAdmitted
    ));
    assert!(echoes(&mut tunnels[0]).await && echoes(&mut tunnels[1]).await);
    home.services().remove(&web.name).await.unwrap();
    assert!(is_cut(&mut tunnels[0]).await && is_cut(&mut tunnels[1]).await);
    assert!(matches!(
        refusal(&laptop, "web@home").await,
        TunnelError::NotListening
    ));
}

#[tokio::test]
async fn callers_of_a_shared_service_skip_providers_that_are_down_or_dead() {
    let [laptop, down, providers @ ..] = network(["laptop", "down", "one", "two"]).await;
    let up = echoing_web().await;
    let closed = Service::new(up.name.clone(), Target::Port(1));
    assert!(
        !down
            .services()
            .add(closed.naming(Naming::Shared))
            .await
            .unwrap()
            .is_up
    );
    for node in &providers {
        node.services()
            .add(up.clone().naming(Naming::Shared))
            .await
            .unwrap();
    }
    assert_ne!(connect(&down, "web").await.unwrap().peer(), down.id());
    assert_eq!(laptop.services().list().await.unwrap().len(), 3);
    let first = connect(&laptop, "web").await.unwrap().peer();
    let provider = providers.iter().find(|node| node.id() == first);
    assert!(Internals::of(provider.unwrap()).blackhole());
    assert!(echoes(&mut connect(&laptop, "web").await.unwrap()).await);
}

#[tokio::test]
async fn a_tunnel_beyond_the_limit_is_refused_with_the_reason_and_counted() {
    let [home, laptop] = network(["home", "laptop"]).await;
    let web = echoing_web().await;
    home.services()
        .add(web.clone().max_connections(100))
        .await
        .unwrap();
    let mut open = join_all((0..100).map(async |_| connect(&laptop, "web").await.unwrap())).await;
    assert!(matches!(refusal(&laptop, "web").await, TunnelError::Full));
    let listed = home.services().list().await.unwrap().remove(0);
    assert_eq!(
        (listed.state, listed.connections, listed.refused),
        (ServiceState::Full, 100, 1)
    );
    home.services().add(web.max_connections(101)).await.unwrap();
    open.push(connect(&laptop, "web").await.unwrap());
    assert!(!join_all(open.iter_mut().map(echoes)).await.contains(&false));
}

#[tokio::test]
async fn a_half_closed_tunnel_ends_at_both_nodes() {
    let [home, laptop] = network(["home", "laptop"]).await;
    let (web, listener) = web().await;
    home.services()
        .add(web.half_close_timeout(Duration::from_millis(200)))
        .await
        .unwrap();
    for caller in [&laptop, &home] {
        // The client closes, and the service stays silent.
        let mut tunnel = connect(caller, "web").await.unwrap();
        let _silent = listener.accept().await.unwrap();
        tunnel.shutdown().await.unwrap();
        assert!(is_cut(&mut tunnel).await);

        // The service closes, and the client stays silent. It still gets the answer.
        let tunnel = connect(caller, "web").await.unwrap();
        let (mut client, local) = tokio::io::duplex(64);
        listener
            .accept()
            .await
            .unwrap()
            .0
            .write_u8(7)
            .await
            .unwrap();
        soon(tunnel.splice(local, None)).await.unwrap_err();
        assert_eq!(client.read_u8().await.unwrap(), 7);
    }
    assert_eq!(home.services().list().await.unwrap()[0].connections, 0);
}

#[tokio::test]
async fn a_service_is_announced_until_its_removal_and_its_port_is_not_probed() {
    let [home, laptop] = network(["home", "laptop"]).await;
    let (web, listener) = web().await;
    let name = web.name.clone();
    let announced = async || {
        laptop
            .providers()
            .get(topic_key("web"))
            .await
            .unwrap()
            .len()
    };
    home.services().add(web).await.unwrap();
    eventually("the service is announced", async || announced().await == 1).await;
    let mut connections = 0;
    let counting = async {
        while listener.accept().await.is_ok() {
            connections += 1;
        }
    };
    let _ = tokio::time::timeout(Duration::from_secs(6), counting).await;
    assert!(connections <= 1, "only the addition checks the port");

    drop(listener);
    assert!(matches!(refusal(&laptop, "web").await, TunnelError::Down));
    home.services().remove(&name).await.unwrap();
    eventually("the announcement is withdrawn", async || {
        announced().await == 0
    })
    .await;
}

#[tokio::test]
async fn a_second_process_with_a_key_is_refused_unless_the_first_has_died() {
    let nodes = network(["home", "laptop"]).await;
    let web = echoing_web().await;
    let again = async || {
        builder(join_file("laptop", true), &nodes[..1])
            .spawn_app()
            .await
            .unwrap()
    };
    nodes[0].services().add(web).await.unwrap();
    let mut session = connect(&nodes[1], "web").await.unwrap();
    let copy = again().await;
    soon(copy.diagnostics().refused_as_duplicate()).await;
    copy.shutdown().await.unwrap();
    assert!(echoes(&mut session).await && !nodes[1].diagnostics().has_duplicate_key());

    assert!(Internals::of(&nodes[1]).blackhole());
    let restarted = again().await;
    restarted.joined().await.unwrap();
    assert!(
        echoes(&mut connect(&restarted, "web").await.unwrap()).await
            && !restarted.diagnostics().has_duplicate_key()
    );
}

#[tokio::test]
async fn a_node_with_a_service_stops_with_its_last_handle() {
    let [home, laptop] = network(["home", "laptop"]).await;
    home.services().add(echoing_web().await).await.unwrap();
    let mut tunnel = connect(&laptop, "web").await.unwrap();
    let mut events = home.events();
    drop(home);
    assert!(is_cut(&mut tunnel).await);
    soon(async { while events.recv().await.is_ok() {} }).await;
}
