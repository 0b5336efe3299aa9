//! Invitations, `ID#SECRET`: `listen` prints one, and `connect` takes it.
//!
//! The secret is a new Ed25519 key. The listener admits its id as if `--from` had named it, and the peer connects with
//! this key. So the handshake proves the invitation, and the secret is never sent.

use std::fmt;
use std::path::Path;

use kad_core::{Key, Keypair, NodeId};
use kad_node::identity;
use zeroize::Zeroizing;

use super::arguments::own_key;
use super::parse::parse_node_id;
use super::reply::Failure;

/// The id of a peer to connect to, and the key that it admits, if the id came in an invitation.
#[derive(Debug, Clone)]
pub(crate) struct Invitation {
    pub(crate) peer: NodeId,
    keypair: Option<Keypair>,
}

/// The peer argument. clap repeats invalid arguments in its errors, and this one may contain most of a secret. So it is
/// checked later.
pub(crate) type Given = Result<Invitation, String>;

pub(crate) fn parse(text: &str) -> Result<Given, std::convert::Infallible> {
    Ok(read(text))
}

fn read(text: &str) -> Given {
    let (peer, secret) = match text.split_once('#') {
        Some((peer, secret)) => (peer, Some(secret)),
        None => (text, None),
    };
    let keypair = secret.map(|secret| {
        let secret: Key = secret
            .parse()
            .map_err(|_| "the invitation is incomplete: 64 hexadecimal digits must follow the #")?;
        Ok::<_, String>(Keypair::from_secret(&Zeroizing::new(secret.to_bytes())))
    });
    Ok(Invitation {
        peer: parse_node_id(peer)?,
        keypair: keypair.transpose()?,
    })
}

impl Invitation {
    /// A new invitation to this node.
    pub(crate) fn new(node: NodeId) -> Result<Self, Failure> {
        let keypair = identity::generate(0).map_err(|error| Failure::usage(error.to_string()))?;
        Ok(Self {
            peer: node,
            keypair: Some(keypair),
        })
    }

    /// The id of the invited peer.
    pub(crate) fn invited(&self) -> Option<NodeId> {
        self.keypair.as_ref().map(Keypair::node_id)
    }

    /// The key to connect with: that of the invitation, or else that of the command.
    pub(crate) fn keypair(&self, own: Option<&Path>) -> Result<Keypair, Failure> {
        match (&self.keypair, own) {
            (Some(_), Some(_)) => Err(Failure::usage(
                "an invitation contains a key; remove --identity, or give only the id before the #",
            )),
            (Some(keypair), None) => Ok(keypair.clone()),
            (None, own) => own_key(own),
        }
    }
}

/// This reveals the secret.
impl fmt::Display for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.peer)?;
        match &self.keypair {
            Some(keypair) => write!(f, "#{}", Key::from_bytes(keypair.secret())),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invitation_is_read_as_it_was_printed_and_an_id_alone_has_no_secret() {
        let peer = Keypair::from_secret(&[7; 32]).node_id();
        let made = Invitation::new(peer).unwrap();
        let read_again = read(&made.to_string()).unwrap();
        assert_eq!((read_again.peer, read_again.invited()), (peer, made.invited()));
        assert!(made.invited().is_some());
        assert!(read(&peer.to_string()).unwrap().invited().is_none());
    }

    #[test]
    fn the_error_for_an_incomplete_invitation_does_not_repeat_its_secret() {
        let whole = Invitation::new(Keypair::from_secret(&[7; 32]).node_id())
            .unwrap()
            .to_string();
        let cut = &whole[..whole.len() - 1];
        let why = read(cut).unwrap_err();
        assert!(!why.contains(&cut[65..]) && why.contains("incomplete"), "{why}");
    }
}
