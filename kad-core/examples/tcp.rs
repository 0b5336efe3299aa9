//! A custom transport: drives [`Kademlia`] over TCP with threads, and puts and gets 64 KiB.
//!
//! The state machine has all steps of a put and a get. A driver adds a clock, a store, and a
//! transport that proves the ids of peers. This transport opens one connection for each request,
//! and signs its messages. A real transport would also encrypt them, and reuse its connections.
#![allow(clippy::print_stdout, clippy::disallowed_methods)] // An example has output, clocks and threads.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kad_core::driver::Outcome;
use kad_core::operation::{Draft, PutOptions, Writer};
use kad_core::outcome::{Bootstrapped, Found, Written};
use kad_core::protocol::{Failure, Request, Response};
use kad_core::record::chosen_key;
use kad_core::wire::{Codec, IncomingRequest, MAX_FRAME, Scope};
use kad_core::{
    Command, Config, Contact, Event, Input, Kademlia, Keypair, Kind, NetworkId, NodeId, Now,
    Outbox, Output, Parameters, PublicKey, QueryId, RecordStore as _, ReplyId, RequestId, Rules,
    UnixTime,
};
use kad_store::{Limits, Store};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Frees the thread of a silent connection. The state machine has its own timeouts.
const IO_TIMEOUT: Duration = Duration::from_secs(10);

/// Requests of peers that are served concurrently. Further connections wait in the backlog.
const SERVER_THREADS: usize = 8;

/// Messages that wait for the driver. Further senders block.
const MAX_QUEUED: usize = 64;

fn main() -> Result<()> {
    let first = Node::start()?;
    let mut nodes = Vec::new();
    for _ in 0..4 {
        let node = Node::start()?;
        let contacts = vec![first.transport.local];
        node.run::<Bootstrapped>(Command::Bootstrap { contacts })?;
        nodes.push(node);
    }

    let value = Bytes::from(vec![42; 64 * 1024]);
    let writer = &nodes[3];
    let written: Written<_> = writer.run(Command::Put {
        draft: Draft::Pair {
            writer: writer.transport.keypair.clone(),
            key: "photo".into(),
            value: Some(value.clone()),
        },
        options: PutOptions::default(),
        writer: writer.writer.clone(),
    })?;
    println!("put {} bytes: {}", value.len(), written.replicas);

    let found: Found<_> = nodes[0].run(Command::get(chosen_key(b"photo"), Kind::KeyValue))?;
    let record = found.records.first().ok_or("not found")?;
    assert!(found.is_confirmed() && record.value() == value);
    println!(
        "got {} bytes from {} holders",
        value.len(),
        found.holders.len()
    );
    Ok(())
}

/// The application's handle to a node, whose threads run until the process ends.
struct Node {
    transport: Transport,
    writer: Writer,
}

impl Node {
    fn start() -> Result<Self> {
        let parameters = Parameters::default();
        let rules = Rules::new(NetworkId::new("tcp example", &parameters), &parameters);
        let keypair = Keypair::from_secret(&random()?);
        let writer = Writer::new(rules.clone(), [keypair.clone()]);

        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let (driver, inbox) = sync_channel(MAX_QUEUED);
        let transport = Transport {
            local: Contact::new(keypair.node_id(), listener.local_addr()?),
            keypair: Arc::new(keypair),
            codec: Codec::new(rules, Scope::Any),
            driver,
        };
        for _ in 0..SERVER_THREADS {
            let listener = listener.try_clone()?;
            let transport = transport.clone();
            thread::spawn(move || transport.listen(&listener));
        }

        let config = Arc::new(Config::for_network(&parameters));
        let origin = Instant::now();
        let now = Now::system(origin);
        let driver = Driver {
            machine: Kademlia::new(
                transport.local.id,
                config,
                u64::from_le_bytes(random()?),
                now,
            ),
            outbox: Outbox::new(),
            origin,
            deadline: now.monotonic,
            store: Store::in_memory(Limits::default()),
            writer: writer.clone(),
            transport: transport.clone(),
            callers: BTreeMap::new(),
            replies: BTreeMap::new(),
            next_reply: 0,
        };
        thread::spawn(move || driver.run(&inbox));
        Ok(Self { transport, writer })
    }

    /// Runs a command, and waits for its result.
    fn run<T>(&self, command: Command<SocketAddr>) -> Result<T>
    where
        T: Outcome<SocketAddr, Error: Send + Sync + 'static>,
    {
        let (caller, event) = sync_channel(1);
        self.transport
            .driver
            .send(Message::Command(command, caller))?;
        let finished = event.recv()?.finished::<T>();
        Ok(finished.ok_or("the command has another outcome")?.result?)
    }
}

/// What the other threads send to the driver.
enum Message {
    Command(Command<SocketAddr>, SyncSender<Event<SocketAddr>>),
    Request(
        Contact<SocketAddr>,
        IncomingRequest,
        SyncSender<Response<SocketAddr>>,
    ),
    Input(Input<SocketAddr>),
}

/// The thread that owns the state machine and the store.
struct Driver {
    machine: Kademlia<SocketAddr>,
    outbox: Outbox<SocketAddr>,
    origin: Instant,
    deadline: kad_core::Instant,
    store: Store,
    writer: Writer,
    transport: Transport,
    callers: BTreeMap<QueryId, SyncSender<Event<SocketAddr>>>,
    replies: BTreeMap<ReplyId, SyncSender<Response<SocketAddr>>>,
    next_reply: u64,
}

impl Driver {
    fn run(mut self, inbox: &Receiver<Message>) {
        loop {
            match inbox.recv_timeout(self.deadline.since(self.now().monotonic)) {
                Ok(message) => self.on_message(message),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            if self.deadline <= self.now().monotonic {
                self.handle(Input::Timeout);
            }
            while let Some(output) = self.outbox.pop() {
                self.carry_out(output);
            }
        }
    }

    fn now(&self) -> Now {
        Now::system(self.origin)
    }

    fn handle(&mut self, input: Input<SocketAddr>) {
        self.machine.handle(self.now(), input, &mut self.outbox);
    }

    fn on_message(&mut self, message: Message) {
        match message {
            Message::Command(command, caller) => {
                let query = self.machine.query(self.now(), command, &mut self.outbox);
                self.callers.insert(query, caller);
            }
            Message::Request(from, incoming, reply) => {
                let reply_to = ReplyId(self.next_reply);
                self.next_reply += 1;
                self.replies.insert(reply_to, reply);
                self.handle(Input::Request {
                    from,
                    client_mode: incoming.client_mode,
                    reply_to,
                    request: incoming.request,
                });
            }
            Message::Input(input) => self.handle(input),
        }
    }

    /// A send fails only if its receiver no longer waits, so these errors are ignored.
    fn carry_out(&mut self, output: Output<SocketAddr>) {
        match output {
            Output::Request { id, to, request } => self.transport.spawn_request(id, to, request),
            // The state machine ignores the late response.
            Output::Cancel { .. } => {}
            Output::Response { reply_to, response } => {
                if let Some(reply) = self.replies.remove(&reply_to) {
                    let _ = reply.send(response);
                }
            }
            Output::Store { id, op } => {
                let Writer { signers, rules, .. } = &self.writer;
                let reply = self.store.execute(op, signers, rules, UnixTime::system());
                self.handle(Input::Store { id, reply });
            }
            Output::Event(event) => {
                let caller = event
                    .ended()
                    .and_then(|ended| self.callers.remove(&ended.query));
                if let Some(caller) = caller {
                    let _ = caller.send(event);
                }
            }
            Output::Deadline(at) => self.deadline = at,
        }
    }
}

/// Carries requests and responses. The codec verifies their records.
#[derive(Clone)]
struct Transport {
    local: Contact<SocketAddr>,
    keypair: Arc<Keypair>,
    codec: Codec,
    driver: SyncSender<Message>,
}

impl Transport {
    fn spawn_request(&self, id: RequestId, to: Contact<SocketAddr>, request: Request) {
        let transport = self.clone();
        thread::spawn(move || {
            let input = match transport.request(to, &request) {
                Ok(response) => Input::Response {
                    id,
                    response,
                    rtt: None,
                },
                Err(_) => Input::Failure {
                    id,
                    failure: Failure::Unreachable,
                },
            };
            let _ = transport.driver.send(Message::Input(input));
        });
    }

    fn request(&self, to: Contact<SocketAddr>, request: &Request) -> Result<Response<SocketAddr>> {
        let stream = TcpStream::connect_timeout(&to.address, IO_TIMEOUT)?;
        let mut connection = Connection::open(stream, self)?;
        if connection.peer()?.id != to.id {
            return Err("another node answers at this address".into());
        }

        let frame = self
            .codec
            .encode_request(UnixTime::system(), false, request)?;
        connection.send(&frame, &self.keypair)?;
        let frame = connection.receive()?;
        Ok(self
            .codec
            .decode_response(UnixTime::system(), frame, request)?)
    }

    fn listen(&self, listener: &TcpListener) {
        for stream in listener.incoming().flatten() {
            if let Err(error) = self.serve(stream) {
                eprintln!("a request of a peer has failed: {error}");
            }
        }
    }

    fn serve(&self, stream: TcpStream) -> Result<()> {
        let mut connection = Connection::open(stream, self)?;
        let frame = connection.receive()?;
        let request = self.codec.decode_request(UnixTime::system(), frame)?;

        let (reply, response) = sync_channel(1);
        self.driver
            .send(Message::Request(connection.peer()?, request, reply))?;
        let frame = self
            .codec
            .encode_response(UnixTime::system(), &response.recv()?)?;
        connection.send(&frame, &self.keypair)
    }
}

/// The first message in each direction.
struct Hello {
    key: PublicKey,
    nonce: [u8; 16],
    /// The port at which the sender listens.
    port: u16,
}

impl Hello {
    fn to_bytes(&self) -> Vec<u8> {
        [
            &self.key.as_bytes()[..],
            &self.nonce,
            &self.port.to_be_bytes(),
        ]
        .concat()
    }
}

/// A connection with one signed frame in each direction. A signature covers both hellos, so it
/// proves the sender's id, and is of no use on another connection.
struct Connection {
    stream: TcpStream,
    local: Hello,
    remote: Hello,
}

impl Connection {
    fn open(mut stream: TcpStream, transport: &Transport) -> Result<Self> {
        stream.set_read_timeout(Some(IO_TIMEOUT))?;
        stream.set_write_timeout(Some(IO_TIMEOUT))?;
        stream.set_nodelay(true)?;

        let local = Hello {
            key: transport.keypair.public(),
            nonce: random()?,
            port: transport.local.address.port(),
        };
        stream.write_all(&local.to_bytes())?;
        let remote = Hello {
            key: PublicKey::from_bytes(read_array(&mut stream)?),
            nonce: read_array(&mut stream)?,
            port: u16::from_be_bytes(read_array(&mut stream)?),
        };
        Ok(Self {
            stream,
            local,
            remote,
        })
    }

    /// The peer, whose id is proven once a frame was received.
    fn peer(&self) -> Result<Contact<SocketAddr>> {
        let address = SocketAddr::new(self.stream.peer_addr()?.ip(), self.remote.port);
        Ok(Contact::new(
            NodeId::from_public_key(&self.remote.key),
            address,
        ))
    }

    fn send(&mut self, frame: &[u8], keypair: &Keypair) -> Result<()> {
        let length = u32::try_from(frame.len())?.to_be_bytes();
        let signature = keypair.sign(&signed_bytes(&self.local, &self.remote, frame));
        Ok(self
            .stream
            .write_all(&[&length, frame, &signature].concat())?)
    }

    fn receive(&mut self) -> Result<Bytes> {
        let length = u32::from_be_bytes(read_array(&mut self.stream)?) as usize;
        if length > MAX_FRAME {
            return Err("the frame is too large".into());
        }
        let mut frame = vec![0; length];
        self.stream.read_exact(&mut frame)?;

        let signature = read_array(&mut self.stream)?;
        let signed = signed_bytes(&self.remote, &self.local, &frame);
        if !self.remote.key.verifies(&signed, &signature) {
            return Err("the signature is invalid".into());
        }
        Ok(frame.into())
    }
}

/// The prefix keeps these signatures apart from the signatures of records.
fn signed_bytes(sender: &Hello, receiver: &Hello, frame: &[u8]) -> Vec<u8> {
    [
        &b"tcp example"[..],
        &sender.to_bytes(),
        &receiver.to_bytes(),
        frame,
    ]
    .concat()
}

fn random<const N: usize>() -> Result<[u8; N]> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).map_err(|error| error.to_string())?;
    Ok(bytes)
}

fn read_array<const N: usize>(stream: &mut TcpStream) -> Result<[u8; N]> {
    let mut bytes = [0; N];
    stream.read_exact(&mut bytes)?;
    Ok(bytes)
}

#[test]
fn nodes_over_tcp_put_and_get_64_kib() {
    main().unwrap();
}
