//! Generates the OpenAPI document from the types. `KAD_UPDATE_OPENAPI=1 cargo test openapi`
//! saves it.

use serde_json::{Value, json};
use utoipa::openapi::path::ParameterIn;
use utoipa::{IntoParams, OpenApi, ToSchema};

use super::types::*;

const KEY: &str = "^[0-9a-fA-F]{64}$";
const KEY_FILE: &str = "^(KAD-SECRET-)?[0-9a-fA-F]{64}$";
const NAME: &str = "^[A-Za-z0-9][A-Za-z0-9._-]{0,62}(@[0-9a-fA-F]{64}|@[a-z0-9][a-z0-9_-]{0,62})?$";
const MEMBER: &str = "^[a-z0-9][a-z0-9_-]{0,62}$";
const NODE: &str = "^([0-9a-fA-F]{64}|[a-z0-9][a-z0-9_-]{0,62})$";

#[derive(OpenApi)]
#[openapi(components(schemas(
    Alive,
    Ban,
    Bans,
    ChangedService,
    Collected,
    DeletedSetAside,
    DroppedDamaged,
    DroppedTombstones,
    Forgotten,
    RecoveredRoster,
    Rejoined,
    Forwarded,
    Forwarding,
    GetOutcome,
    Health,
    Imported,
    KeptRecord,
    KeptRecords,
    Leases,
    Leaving,
    Left,
    Ttl,
    Link,
    ListedKey,
    Listing,
    Lookup,
    Member,
    Members,
    Membership,
    NameVersion,
    DashboardAddress,
    Peers,
    Pin,
    PinChange,
    PinReplicas,
    Pins,
    Problem,
    Providers,
    Pruned,
    PutOutcome,
    Record,
    Recovered,
    Revoked,
    Services,
    SetAsideLine,
    Status,
    StoredFile,
    TextOrBase64,
    Tunnel,
    Unpinned,
    Verified,
    Written,
)))]
struct Schemas;

#[rustfmt::skip]
fn operations() -> Vec<Operation> {
    let op = Operation::new;
    let upload = |route, id| op(route, id, "Store the body as a file; a ZIP file is also a directory")
        .parameter("header", "Kad-Size", "The expected bytes of a chunked body, for an early check of space.", None)
        .parameter("header", "Kad-Secret", "Encrypts the file with this secret: 32 random bytes.", Some(KEY))
        .query::<PutFileQuery>().body().json::<StoredFile>(201);

    vec![
        op("get /v1/status", "getStatus", "Compare the data with the peers now, and report the state of the node")
            .json::<Status>(200),
        op("get /v1/health", "getHealth", "Report a recent health check; 503 unless it is healthy")
            .json::<Health>(200).json::<Health>(503).content(503, "application/problem+json", schema::<Problem>()),
        op("get /v1/alive", "getAlive", "Check that the node runs and its store works, without asking peers")
            .json::<Alive>(200),

        op("get /v1/peers", "listPeers", "List the routing table").json::<Peers>(200),
        op("delete /v1/peers/{id}", "forgetPeer", "Stop counting a machine that is gone for good").json::<Forgotten>(200),
        op("get /v1/bans", "listBans", "List the timed bans").json::<Bans>(200),
        op("put /v1/bans/{target}", "ban", "Ban a node or a subnet for a time: close its connections, and replace its replicas")
            .query::<BanQuery>().json::<Ban>(200),
        op("delete /v1/bans/{target}", "unban", "Lift a timed ban").json::<Ban>(200),

        op("post /v1/network", "createNetwork", "Create a network of members with a new authority key, and restart as its first member")
            .authority().query::<NewNetworkQuery>().json::<Membership>(200),
        op("put /v1/network", "joinNetwork", "Restart as a member; the body is the join file")
            .query::<JoinQuery>().body().json::<Membership>(200),
        op("get /v1/members", "listMembers", "Ask all members for their state").json::<Members>(200),
        op("get /v1/members/{member}", "getMember", "Ask one member for its state").json::<Member>(200),
        op("post /v1/members/{member}", "addMember", "Add a member; the response is its join file")
            .authority().query::<AddMemberQuery>().content(200, "application/json", json!({ "type": "object" })),
        op("delete /v1/members/{member}", "revokeMember", "Revoke a member, unless it has the last replica of a pinned chunk")
            .authority().query::<RevokeQuery>().json::<Revoked>(200),
        op("post /v1/members/{member}/restorations", "restoreMemberPins", "Pin again what a revoked member had at a given time")
            .authority().query::<RecoverQuery>().json::<Recovered>(200),

        op("post /v1/leave", "leave", "Hand all records over to the other nodes, and stop")
            .query::<LeaveQuery>().json::<Left>(200),
        op("post /v1/roster/recover", "recover", "Continue a cluster whose majority is lost for good")
            .query::<RosterRecoveryQuery>().json::<RecoveredRoster>(200),
        op("post /v1/roster/rejoin", "rejoin", "Let a node that has left its cluster be a machine again").json::<Rejoined>(200),
        op("get /v1/events", "watchNode", "Events: status (Status), peers (Peers), pin (PinChange), leaving (Leaving)")
            .events(),

        upload("post /v1/files", "postFile"),
        upload("put /v1/files", "putFile"),
        op("get /v1/files/{file}", "getFile", "Read a file").download(),
        op("get /v1/files/{file}/{path}", "getEntry", "Read a file of a directory").download(),
        op("get /v1/files/{file}/", "listRoot", "List a directory").secret().query::<ListingQuery>().json::<Listing>(200),
        op("get /v1/files/{file}/{path}/", "listEntries", "List a subdirectory")
            .secret().query::<ListingQuery>().json::<Listing>(200),
        op("post /v1/links/{file}", "linkFile", "Make a link for one download without a token").secret().json::<Link>(200),
        op("post /v1/links/{file}/{path}", "linkEntry", "Make a link for one download of a file of a directory")
            .secret().json::<Link>(200),
        op("post /v1/dashboard", "openDashboard", "Serve the dashboard on loopback, and make a sign-in code; only on the Unix socket")
            .query::<DashboardQuery>().json::<DashboardAddress>(200),

        op("get /v1/pins", "listPins", "List pins").query::<PinsQuery>().json::<Pins>(200),
        op("get /v1/pins/{key}", "getPin", "Show the first pin of a key").json::<Pin>(200),
        op("put /v1/pins/{key}", "addPin", "Pin a stored file").query::<AddPinQuery>().json::<Pin>(200).json::<Pin>(202),
        op("delete /v1/pins/{key}", "removePin", "Remove pins").authority().query::<RemovePinQuery>().json::<Unpinned>(200),
        op("post /v1/restorations", "restorePins", "Undo the removal of pins")
            .authority().query::<SelectionQuery>().json::<Pins>(200),
        op("get /v1/replicas", "countReplicas", "Count the replicas of all chunks of pinned files")
            .query::<SelectionQuery>().json::<PinReplicas>(200),
        op("post /v1/verifications", "verifyPins",
            "Let the holders read their replicas, and repair what is damaged. Events: progress (Verified), \
             and at last verified (Verified) or problem (Problem)")
            .query::<SelectionQuery>().events(),
        op("delete /v1/garbage", "collectGarbage", "Delete expired records and the chunks of removed pins from this node now")
            .query::<CollectQuery>().json::<Collected>(200),

        op("get /v1/names/{name}", "resolveName", "Show the version that a name points to").json::<NameVersion>(200),
        op("post /v1/names/{name}", "publishName", "Point a name of this node to a pinned file")
            .query::<PublishQuery>().json::<NameVersion>(200),
        op("put /v1/names/{name}", "followName", "Pin the current version of a name, and each later version")
            .query::<FollowQuery>().json::<NameVersion>(200).json::<NameVersion>(202),
        op("delete /v1/names/{name}", "removeName", "Unpin all versions of a name, and delete a name of this node")
            .authority().json::<Unpinned>(200),
        op("delete /v1/names/{name}/versions", "pruneName", "Unpin the old versions of a name of this node")
            .query::<PruneQuery>().json::<Pruned>(200),

        op("get /v1/kv/{pair}", "getPair", "Read the value of a key; its ETag is its version, and Kad-Writer names its writer")
            .query::<ReadQuery>().bytes(200).cached(),
        op("put /v1/kv/{pair}", "putPair", "Store the body, of up to 64 KiB, under a key; any node may, and the last write wins")
            .query::<WriteQuery>().body().json::<Written>(200),
        op("delete /v1/kv/{pair}", "deletePair", "Delete the value of a key").query::<QuorumQuery>().json::<Written>(200),
        op("post /v1/batch/kv/put", "putPairs", "Store many pairs, each given as [KEY, VALUE]; the last value of a key wins")
            .query::<WriteQuery>().batch::<PutOutcome>(pair(), MAX_BATCH_PAIRS),
        op("post /v1/batch/kv/get", "getPairs", "Read the values of many keys; the read-only token allows it")
            .query::<ReadQuery>().batch::<GetOutcome>(schema::<TextOrBase64>(), MAX_BATCH_KEYS),
        op("get /v1/keys", "listKeys", "List the keys of a trusted network, or else of this node, as JSON Lines of ListedKey")
            .query::<PrefixQuery>().content(200, "application/x-ndjson", binary()),
        op("get /v1/pairs", "exportPairs", "Export the pairs of a trusted network, or else of this node, as JSON Lines")
            .query::<PrefixQuery>().content(200, "application/x-ndjson", binary()),
        op("post /v1/pairs", "importPairs", "Store the pairs of an export as new versions; it fails unless every unexpired line is stored")
            .query::<ImportQuery>().body().all_or_problem(schema::<Imported>()),
        op("delete /v1/tombstones", "dropTombstones", "Free the space of deleted pairs on all nodes of a trusted network")
            .query::<TombstonesQuery>().json::<DroppedTombstones>(200),
        op("get /v1/watch/kv/{pair}", "watchPair", "Events: record (Record), problem (Problem), recovered")
            .query::<WatchQuery>().resumable(),

        op("post /v1/records", "postSignedRecord", "Store a record that the client has signed; it is not republished")
            .query::<QuorumQuery>().body().json::<Written>(200),
        op("get /v1/records/{record}", "getRecord", "Read the value of a signed record; its ETag is its version")
            .query::<ReadQuery>().bytes(200).cached(),
        op("put /v1/records/{record}", "putRecord", "Sign and store the body, of up to 64 KiB, as the next version")
            .query::<PutRecordQuery>().conditional().body().json::<Written>(200),
        op("delete /v1/records/{record}", "deleteRecord", "Delete a signed record")
            .query::<QuorumQuery>().conditional().json::<Written>(200),
        op("get /v1/records/{record}/watch", "watchRecord", "Events: record (Record), problem (Problem), recovered")
            .query::<WatchQuery>().resumable(),

        op("get /v1/kept", "listKept", "List the signed records that this node keeps alive")
            .query::<KeptQuery>().json::<KeptRecords>(200),
        op("get /v1/kept/{record}", "getKept", "Show a record that this node keeps alive").json::<KeptRecord>(200),
        op("put /v1/kept/{record}", "keepRecord", "Keep the newest version of a signed record alive, without its key")
            .json::<KeptRecord>(200),
        op("delete /v1/kept/{record}", "stopKeeping", "Stop keeping a record, which stays until its holders drop it")
            .json::<KeptRecord>(200),

        op("get /v1/providers/{topic}", "listProviders", "List providers").query::<ProvidersQuery>().json::<Providers>(200),
        op("put /v1/providers/{topic}", "provide", "Announce this node, with the body as a payload of up to 1 KiB")
            .query::<ProvideQuery>().body().json::<Written>(200),
        op("delete /v1/providers/{topic}", "stopProviding", "Withdraw the announcement")
            .query::<WithdrawQuery>().json::<Written>(200),
        op("get /v1/providers/{topic}/watch", "watchProviders", "Events: providers (Providers), problem (Problem), recovered")
            .query::<WatchProvidersQuery>().events(),

        op("get /v1/leases", "listLeases", "List the pairs, records and announcements that this node republishes")
            .query::<LeasesQuery>().json::<Leases>(200),
        op("delete /v1/leases/{key}", "endLeases", "Stop republishing the records under a key, which stay until they expire")
            .json::<Leases>(200),
        op("delete /v1/damaged", "dropDamaged", "Give up the damaged records of this node that no other node can restore")
            .json::<DroppedDamaged>(200),
        op("get /v1/set-aside", "exportSetAside", "Export the records that the node has set aside, as JSON Lines of SetAsideLine")
            .content(200, "application/x-ndjson", binary()),
        op("delete /v1/set-aside", "deleteSetAside", "Delete the records that the node has set aside")
            .json::<DeletedSetAside>(200),

        op("get /v1/services", "listServices", "List the services of this node and of all members").json::<Services>(200),
        op("put /v1/services/{service}", "addService", "Add or replace a service of this node")
            .query::<AddServiceQuery>().json::<ChangedService>(200),
        op("delete /v1/services/{service}", "removeService", "Remove a service of this node, and end its tunnels")
            .json::<ChangedService>(200),
        op("post /v1/services/{service}/tunnel", "openTunnel", "Turn this connection into a tunnel to a service").upgrade(),
        op("post /v1/services/{service}/forward", "forwardPort",
            "Listen at a port while this response is read. Events: listening (Forwarding), \
             connection (Forwarded)")
            .query::<ForwardQuery>().events(),
        op("post /v1/pipes", "listenForPipe", "Turn this connection into a tunnel to the first peer that connects")
            .secret().query::<ListenQuery>().upgrade(),
        op("post /v1/pipes/{listener}", "openPipe", "Turn this connection into a tunnel to a listening node").secret().upgrade(),
        op("get /v1/tunnels/{number}", "watchTunnel", "Events: tunnel (Tunnel), until it has ended").events(),

        op("get /v1/lookups/{key}", "lookup", "Look up a key or a node id, and trace the requests").json::<Lookup>(200),
        op("get /metrics", "getMetrics", "Metrics for Prometheus")
            .content(200, "application/openmetrics-text", json!({ "type": "string" })),
    ]
}

struct Operation {
    method: &'static str,
    path: &'static str,
    parameters: Vec<Value>,
    fields: Value,
}

fn schema<T: ToSchema>() -> Value {
    json!({ "$ref": format!("#/components/schemas/{}", T::name()) })
}

fn binary() -> Value {
    json!({ "type": "string", "format": "binary" })
}

fn pair() -> Value {
    json!({ "type": "array", "items": schema::<TextOrBase64>(), "minItems": 2, "maxItems": 2 })
}

impl Operation {
    fn new(route: &'static str, id: &str, summary: &str) -> Self {
        let (method, path) = route.split_once(' ').unwrap();
        let responses = json!({ "default": { "$ref": "#/components/responses/Problem" } });
        let fields = json!({ "operationId": id, "summary": summary, "responses": responses });

        let key_or_name = format!(
            "^({}|{})$",
            KEY.trim_matches(['^', '$']),
            NAME.trim_matches(['^', '$'])
        );

        // Describe each `{name}` segment of the path as a parameter.
        let names = path
            .split('/')
            .filter_map(|segment| segment.strip_prefix('{')?.strip_suffix('}'));
        names.fold(
            Self {
                method,
                path,
                parameters: Vec::new(),
                fields,
            },
            |operation, name| {
                let (description, pattern) = match (name, method) {
                    ("member", "post") => ("The name of the member.", Some(MEMBER)),
                    ("id" | "member", _) => ("A node id, or the name of a member.", Some(NODE)),
                    ("key", _) if id == "lookup" => {
                        ("A key, a node id, a member, the name of a record, a topic, or the key of a pair.", None)
                    }
                    ("record", _) if method == "get" || path.starts_with("/v1/kept") => (
                        "A key, `NAME`, `NAME@MEMBER` or `NAME@OWNER_ID`.",
                        Some(&*key_or_name),
                    ),
                    ("record", _) => ("`NAME`, `NAME@MEMBER` or `NAME@OWNER_ID`.", Some(NAME)),
                    ("key", _) => ("A key.", Some(KEY)),
                    ("file", _) => ("A key, `NAME`, `NAME@MEMBER` or `NAME@OWNER_ID`.", Some(&*key_or_name)),
                    ("name", _) => ("`NAME`, `NAME@MEMBER` or `NAME@OWNER_ID`.", Some(NAME)),
                    ("path", _) => (
                        "A path in the directory. Its slashes need not be encoded.",
                        None,
                    ),
                    ("service", _) => (
                        "`NAME`, `NAME@MEMBER` or `NAME@ID`.",
                        Some("^[a-z][a-z0-9_-]{0,39}(@[0-9a-zA-F_,-]+)?$"),
                    ),
                    ("listener", _) => ("The name of a member, or a node id.", None),
                    ("number", _) => ("The `Kad-Tunnel` header of an upgrade.", Some("^[0-9]+$")),
                    ("pair", _) => ("Any 1 to 1,024 bytes. Slashes need not be encoded.", None),
                    ("target", _) => ("A node id, an IP address, or a subnet such as `203.0.113.0/24`.", None),
                    ("topic", _) => ("A key, or any other text as a topic.", None),
                    _ => panic!("{name} has no description"),
                };
                operation.parameter("path", name, description, pattern)
            },
        )
    }

    fn parameter(
        mut self,
        location: &str,
        name: &str,
        description: &str,
        pattern: Option<&str>,
    ) -> Self {
        let mut schema = json!({ "type": "string" });
        if let Some(pattern) = pattern {
            schema["pattern"] = pattern.into();
        }
        self.parameters.push(json!({
            "in": location, "name": name, "description": description, "required": location == "path", "schema": schema,
        }));
        self
    }

    fn query<T: IntoParams>(mut self) -> Self {
        let parameters = T::into_params(|| Some(ParameterIn::Query));
        self.parameters
            .extend(parameters.iter().map(|parameter| json!(parameter)));
        self
    }

    fn authority(self) -> Self {
        self.parameter(
            "header",
            "Kad-Authority",
            "The content of the authority's key file.",
            Some(KEY_FILE),
        )
    }

    fn body(mut self) -> Self {
        self.fields["requestBody"] =
            json!({ "content": { "application/octet-stream": { "schema": binary() } } });
        self
    }

    /// Takes an array of at most `limit` items, and returns an outcome `T` for each item.
    fn batch<T: ToSchema>(mut self, item: Value, limit: usize) -> Self {
        let items = json!({ "type": "array", "items": item, "maxItems": limit });
        self.fields["requestBody"] = json!({
            "description": "At most 2 MiB.",
            "required": true,
            "content": { "application/json": { "schema": items } },
        });

        let outcomes = json!({
            "type": "object",
            "required": ["failed", "outcomes"],
            "properties": {
                "failed": {
                    "description": "The number of problems, without `not_found`.",
                    "type": "integer",
                    "minimum": 0,
                },
                "outcomes": {
                    "description": "One outcome for each item, in the order of the request.",
                    "type": "array",
                    "items": schema::<T>(),
                },
            },
        });
        self.all_or_problem(outcomes)
    }

    /// Returns `result` if all parts of the request succeed, and else a problem with its members.
    fn all_or_problem(mut self, result: Value) -> Self {
        let partial = json!({ "allOf": [schema::<Problem>(), result] });
        self.fields["responses"]["default"] = json!({
            "description": "An error (RFC 9457). If parts have failed, it also has the members of the result.",
            "content": { "application/problem+json": { "schema": { "anyOf": [partial, schema::<Problem>()] } } },
        });
        self.content(200, "application/json", result)
    }

    fn response(&mut self, status: u16) -> &mut Value {
        let response = &mut self.fields["responses"][status.to_string()];
        response["description"] = hyper::StatusCode::from_u16(status)
            .unwrap()
            .canonical_reason()
            .into();
        response
    }

    fn content(mut self, status: u16, media_type: &str, schema: Value) -> Self {
        self.response(status)["content"][media_type]["schema"] = schema;
        self
    }

    fn json<T: ToSchema>(self, status: u16) -> Self {
        self.content(status, "application/json", schema::<T>())
    }

    fn bytes(self, status: u16) -> Self {
        self.content(status, "application/octet-stream", binary())
    }

    /// The tag lets tools skip responses that never end.
    fn events(mut self) -> Self {
        self.fields["tags"] = json!(["events"]);
        self.content(200, "text/event-stream", json!({}))
    }

    fn resumable(self) -> Self {
        let description = "Reports only later versions, or that this version has expired.";
        self.parameter("header", "Last-Event-ID", description, Some("^[0-9]+$"))
            .events()
    }

    /// The tag lets tools skip routes that leave HTTP.
    fn upgrade(mut self) -> Self {
        self.fields["tags"] = json!(["tunnels"]);
        self.response(101);
        self.parameter(
            "header",
            "Upgrade",
            "Required, with `Connection: Upgrade`.",
            Some("^kad-tunnel$"),
        )
    }

    fn secret(self) -> Self {
        self.parameter(
            "header",
            "Kad-Secret",
            "The secret of an encrypted file, or of an invitation.",
            Some(KEY),
        )
    }

    fn cached(mut self) -> Self {
        self.response(304);
        self.parameter(
            "header",
            "If-None-Match",
            "The ETag of an earlier response.",
            None,
        )
    }

    fn download(self) -> Self {
        (self.secret().cached().bytes(200).bytes(206))
            .parameter("header", "Range", "One range, such as `bytes=0-999`.", None)
            .parameter(
                "header",
                "If-Range",
                "Applies the range only to the file with this ETag.",
                None,
            )
    }

    fn conditional(self) -> Self {
        self.parameter(
            "header",
            "If-Match",
            "Writes only after this version; else 412.",
            Some("^(\"[0-9]{1,19}\")?$"),
        )
        .parameter(
            "header",
            "If-None-Match",
            "Writes only the first version; else 412.",
            Some("^\\*$"),
        )
    }
}

fn document() -> Value {
    let mut paths = json!({});
    for mut operation in operations() {
        operation.fields["parameters"] = operation.parameters.into();
        paths[operation.path][operation.method] = operation.fields;
    }
    let problem = json!({ "application/problem+json": { "schema": schema::<Problem>() } });
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Nautilus KAD",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "The API of a node. Over TCP it needs the token that `kad-node admin token` prints.",
        },
        "security": [{ "token": [] }],
        "paths": paths,
        "components": {
            "schemas": Schemas::openapi().components.unwrap().schemas,
            "responses": { "Problem": { "description": "An error (RFC 9457)", "content": problem } },
            "securitySchemes": { "token": { "type": "http", "scheme": "bearer" } },
        },
    })
}

#[test]
fn the_saved_document_matches_the_types() {
    let text = format!("{:#}\n", document());
    if std::env::var_os("KAD_UPDATE_OPENAPI").is_some() {
        std::fs::write(concat!(env!("CARGO_MANIFEST_DIR"), "/openapi.json"), text).unwrap();
    } else {
        assert!(
            text == super::OPENAPI,
            "run this test with KAD_UPDATE_OPENAPI=1"
        );
    }
}
