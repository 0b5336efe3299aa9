//! `/v1/services` and `/v1/pipes`.

use std::io;
use std::net::SocketAddr;

use axum::Json;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use futures::stream::{self, StreamExt as _};
use kad_core::{ErrorChain, Key, NodeId, PublicKey};
use tokio::net::{TcpListener, TcpSocket};

use super::Reply;
use super::events::{self, event};
use super::tunnels::Upgrade;
use crate::api::Api;
use crate::api::extract::{Path, Query, header, parse};
use crate::api::server::Connection;
use crate::api::types::{
    self, AddServiceQuery, ChangedService, Code, ForwardQuery, Forwarded, Forwarding, ListenQuery,
    LocalService, Problem, SECRET_HEADER, Services,
};
use crate::members::NameOrId;
use crate::net::{ConnectError, DialError};
use crate::services::{
    self, Allowed, DEFAULT_HALF_CLOSE_TIMEOUT, Invitation, Naming, Service, ServiceAddress,
    ServiceError, ServiceName, Target, TunnelError,
};

/// Clients of a forwarded port that wait to be accepted. A pool of a database opens hundreds of
/// concurrent connections.
const BACKLOG: u32 = 4096;

pub(super) async fn list(State(api): State<Api>) -> Reply<Services> {
    let listed = api
        .node
        .services()
        .list()
        .await
        .map_err(|error| api.explain(error))?;
    let services = listed.into_iter().map(|listed| types::Service {
        name: listed.name.to_string(),
        provider: api.node.members().name_or_id(listed.provider).to_string(),
        naming: listed.naming.into(),
        state: listed.state.into(),
        local: listed.definition.map(|service| LocalService {
            target: service.target.to_string(),
            allow: service.allow.iter().map(ToString::to_string).collect(),
            connections: listed.connections,
            max_connections: service.max_connections,
            refused: listed.refused,
            half_close_timeout: service.half_close_timeout.as_secs(),
        }),
    });
    Ok(Json(Services {
        services: services.collect(),
    }))
}

pub(super) async fn add(
    State(api): State<Api>,
    Path(address): Path<ServiceAddress>,
    Query(query): Query<AddServiceQuery>,
    connection: Connection,
) -> Reply<ChangedService> {
    let name = api.own_service(&address)?;
    let mut service = Service::new(name.clone(), parse("target", &query.target)?);

    // A Unix socket does not count as loopback, because it may give control over this node or its
    // machine, as the socket in the data directory does.
    let is_loopback = service.target.is_local() && !matches!(service.target, Target::Unix(_));
    check_local(&connection, is_loopback)?;

    service.allow = allowed(query.allow.as_deref())?;
    service.max_connections = query.max_connections.unwrap_or(service.max_connections);
    service.half_close_timeout = query
        .half_close_timeout
        .map_or(service.half_close_timeout, |time| time.0);
    service.naming = match (address.providers.is_empty(), query.shared == Some(true)) {
        (true, false) => Naming::Exclusive,
        (true, true) => Naming::Shared,
        (false, false) => Naming::Qualified,
        (false, true) => {
            return Err(
                Problem::invalid("a shared service has no member in its name")
                    .with_hint(format!("add it as {name}")),
            );
        }
    };

    let mut changed = api.changed_service(name);
    let added =
        api.node.services().add(service).await.map_err(|error| {
            match error {
        ServiceError::Taken { .. } => Problem::new(Code::NotOwner, error).with_hint(format!(
            "add it as {}, which callers then write in full; or, if any provider will do, add it \
             with --shared on each",
            changed.address
        )),
        error => api.explain(error),
    }
        })?;

    if !added.is_up {
        changed.warnings.push(format!(
            "nothing listens at the target {} yet; the service works once a program does",
            query.target
        ));
    }
    if added.is_unchecked {
        changed.warnings.push(
            "no other member has answered, so the name may be taken; see 'kad-node service ls' \
             later"
                .to_owned(),
        );
    }

    Ok(Json(changed))
}

pub(super) async fn remove(
    State(api): State<Api>,
    Path(address): Path<ServiceAddress>,
) -> Reply<ChangedService> {
    let name = api.own_service(&address)?;
    api.node
        .services()
        .remove(name)
        .await
        .map_err(|error| api.explain(error))?;
    Ok(Json(api.changed_service(name)))
}

pub(super) async fn connect(
    State(api): State<Api>,
    Path(address): Path<ServiceAddress>,
    upgrade: Upgrade,
) -> Result<Response, Problem> {
    match api.node.services().connect(&address).await {
        Ok(tunnel) => Ok(upgrade.connected(api, tunnel, None)),
        Err(error) => Err(api.investigate(error).await),
    }
}

pub(super) async fn forward(
    State(api): State<Api>,
    Path(address): Path<ServiceAddress>,
    Query(query): Query<ForwardQuery>,
    connection: Connection,
) -> Result<Response, Problem> {
    let wanted: SocketAddr = parse("listen", &query.listen)?;
    check_local(&connection, wanted.ip().is_loopback())?;
    let (listen, listener) = bind(wanted).map_err(|error| {
        Problem::invalid(format!("{wanted} cannot be used: {error}")).with_hint(
            match error.kind() {
                io::ErrorKind::AddrNotAvailable => {
                    "give an address of this machine, or only a port"
                }
                _ => "give another local port (0 is any free port)",
            },
        )
    })?;
    // A provider that is down may return, but a wrong name stays wrong.
    let warning = match api.node.services().check(&address).await {
        Ok(_) => None,
        Err(error) => match api.investigate(error).await {
            problem if matches!(problem.code, Code::ConnectionFailed | Code::Unavailable) => {
                Some(problem)
            }
            problem => return Err(problem),
        },
    };
    let first = event(
        "listening",
        &Forwarding {
            listen: listen.to_string(),
            service: address.to_string(),
            warning,
        },
    );
    let ended = api.node.services().forward(listener, address);
    let explainer = api.clone();
    let ended = ended.map(move |ended| event("connection", &explainer.forwarded(ended)));
    events::respond(
        &api,
        connection,
        stream::iter([first]).chain(ended).map(Ok).boxed(),
    )
}

pub(super) async fn listen(
    State(api): State<Api>,
    Query(query): Query<ListenQuery>,
    headers: HeaderMap,
    upgrade: Upgrade,
) -> Result<Response, Problem> {
    let listener = api
        .node
        .services()
        .listen(secret(&headers)?, allowed(query.allow.as_deref())?);
    let listener = listener.map_err(|error| api.explain(error))?;
    Ok(upgrade.listening(api, listener))
}

pub(super) async fn connect_pipe(
    State(api): State<Api>,
    Path(node): Path<NameOrId>,
    headers: HeaderMap,
    upgrade: Upgrade,
) -> Result<Response, Problem> {
    let invitation = Invitation {
        node,
        secret: secret(&headers)?,
    };
    match api.node.services().connect_pipe(&invitation).await {
        Ok(tunnel) => Ok(upgrade.connected(api, tunnel, Some(DEFAULT_HALF_CLOSE_TIMEOUT))),
        Err(error) => Err(api.investigate(error).await),
    }
}

fn secret(headers: &HeaderMap) -> Result<Option<Key>, Problem> {
    header(headers, SECRET_HEADER)
        .map(|secret| parse("secret", secret))
        .transpose()
}

fn allowed(list: Option<&str>) -> Result<Vec<Allowed>, Problem> {
    list.iter()
        .flat_map(|list| list.split(','))
        .map(|peer| parse("allow", peer))
        .collect()
}

/// A token must not open the node's local network to peers, or the services of peers to that
/// network.
fn check_local(connection: &Connection, is_local: bool) -> Result<(), Problem> {
    if is_local || !connection.is_tcp() {
        Ok(())
    } else {
        Err(Problem::new(
            Code::Forbidden,
            "over TCP, the API accepts only loopback addresses",
        )
        .with_hint("use the CLI, or the socket in the data directory"))
    }
}

fn bind(address: SocketAddr) -> io::Result<(SocketAddr, TcpListener)> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok((socket.local_addr()?, socket.listen(BACKLOG)?))
}

impl Api {
    /// The name in an address that names no other node.
    fn own_service<'a>(&self, address: &'a ServiceAddress) -> Result<&'a ServiceName, Problem> {
        let members = self.node.members();
        match address
            .providers
            .iter()
            .find(|provider| members.resolve(provider) != Ok(self.node.id()))
        {
            Some(other) => Err(Problem::new(
                Code::NotOwner,
                format!(
                    "this node is {}, not {other}",
                    members.name_or_id(self.node.id())
                ),
            )
            .with_hint("each node adds and removes its own services")),
            None => Ok(&address.name),
        }
    }

    fn changed_service(&self, name: &ServiceName) -> ChangedService {
        let address = format!("{name}@{}", self.node.members().name_or_id(self.node.id()));
        ChangedService {
            name: name.to_string(),
            address,
            warnings: Vec::new(),
        }
    }

    fn forwarded(&self, ended: services::Forwarded) -> Forwarded {
        let bytes = ended.result.as_ref().ok().copied().unwrap_or_default();
        let (connected, problem) = match ended.result.map_err(io::Error::downcast) {
            Ok(_) => (true, None),
            Err(Ok(refusal)) => (false, Some(self.explain(refusal))),
            Err(Err(error)) => (
                ended.client.is_some(),
                Some(Problem::new(Code::ConnectionFailed, error)),
            ),
        };
        Forwarded {
            client: ended.client.map(|client| client.to_string()),
            connected,
            sent: bytes.sent,
            received: bytes.received,
            problem,
        }
    }

    /// Like [`explain`](Self::explain). Ids, public keys and keys of files look alike, so it looks
    /// up what an unknown id is.
    async fn investigate(&self, error: ServiceError) -> Problem {
        let problem = self.explain(error.clone());
        let ServiceError::Tunnel {
            source: TunnelError::Connect(cause),
            ..
        } = error
        else {
            return problem;
        };
        let ConnectError::NotFound { id } = *cause else {
            return problem;
        };
        let hashed = NodeId::from_public_key(&PublicKey::from_bytes(id.to_bytes()));
        match tokio::join!(
            self.node.find_node(hashed),
            self.node.immutable().get(id.to_key())
        ) {
            (Ok(Some(_)), _) => problem.with_hint(format!(
                "this is the public key of a node, whose id is {hashed}"
            )),
            (_, Ok(Some(_))) => {
                problem.with_hint("this is the key of a file, which 'kad-node file get' takes")
            }
            _ => problem,
        }
    }

    /// The problem document for an error, with its remedy.
    fn explain(&self, error: ServiceError) -> Problem {
        let (code, hint) = match &error {
            ServiceError::Node(error) => return error.clone().into(),
            ServiceError::Member(error) => return error.clone().into(),
            ServiceError::Limit { .. } | ServiceError::Target(_) => return Problem::invalid(error),
            ServiceError::Listen(_) => (
                Code::Conflict,
                "a node has only one 'service listen --from' at a time".to_owned(),
            ),
            ServiceError::Taken { owner, .. } => (
                Code::NotOwner,
                format!("remove it on {owner}, or revoke that member if it is gone"),
            ),
            ServiceError::Unknown(_) => (
                Code::NotFound,
                "'kad-node service ls' lists the services".to_owned(),
            ),
            ServiceError::Ambiguous { name, providers } => {
                let addresses: Vec<_> = providers
                    .iter()
                    .map(|provider| format!("{name}@{provider}"))
                    .collect();
                (Code::Conflict, format!("write {}", addresses.join(" or ")))
            }
            ServiceError::NeedsProvider(name) => (
                Code::InvalidRequest,
                format!("write {name}@ID, as 'kad-node service add' prints it at the provider"),
            ),
            ServiceError::NoneAllowed => (
                Code::InvalidRequest,
                "add --allow ID for each peer, or --allow anyone for all nodes of the network"
                    .to_owned(),
            ),
            ServiceError::Tunnel {
                service, source, ..
            } => self.tunnel_remedy(source, service.is_some()),
            _ => return Problem::new(Code::Internal, error),
        };
        Problem::new(code, ErrorChain(&error)).with_hint(hint)
    }

    fn tunnel_remedy(&self, error: &TunnelError, is_service: bool) -> (Code, String) {
        let (code, hint) = match error {
            TunnelError::NotAdmitted => {
                let flag = if is_service {
                    "the --allow of the service"
                } else {
                    "--from"
                };
                let own = match self.node.members().name_or_id(self.node.id()) {
                    NameOrId::Id(id) => format!("the id {id} (not the public key)"),
                    NameOrId::Name(name) => name.to_string(),
                };
                return (Code::NotAdmitted, format!("add {own} to {flag} there"));
            }
            TunnelError::NotListening if is_service => {
                (Code::NotFound, "run 'kad-node service add' there")
            }
            TunnelError::NotListening => (
                Code::NotFound,
                "run 'kad-node service listen' there, and give the invitation that it prints",
            ),
            TunnelError::Down => (
                Code::ConnectionFailed,
                "start the program that listens there",
            ),
            TunnelError::Full => (
                Code::Unavailable,
                "add the service again there, with a higher --max-connections",
            ),
            TunnelError::Connect(cause)
                if matches!(**cause, ConnectError::Transport(DialError::DuplicateKey)) =>
            {
                (
                    Code::Conflict,
                    "run one node with this key, and use it for all commands",
                )
            }
            _ => (
                Code::ConnectionFailed,
                "check 'kad-node status' on both machines",
            ),
        };
        (code, hint.to_owned())
    }
}
