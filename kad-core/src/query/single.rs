//! One request to one contact: a PING, FIND_NODE, SPACE or FORGET.

use alloc::vec::Vec;

use crate::interface::outcome;
use crate::lookup::Lookup;
use crate::protocol::message::{MAX_CLOSER, Request, Response};
use crate::task::{InvalidResponse, LookupUpdate, QueryAction, QueryEnd, QueryTask};
use crate::{Address, Contact, Event, NodeId};

/// A request that no other peer can answer.
#[derive(Debug)]
pub(crate) struct SingleRequest<A> {
    /// The peer, until the request is sent.
    to: Option<Contact<A>>,
    request: Request,
    response: Option<Response<A>>,
}

impl<A> SingleRequest<A> {
    pub(crate) const fn ping(contact: Contact<A>) -> Self {
        Self {
            to: Some(contact),
            request: Request::Ping,
            response: None,
        }
    }

    pub(crate) const fn is_ping(&self) -> bool {
        matches!(self.request, Request::Ping)
    }

    /// Nothing is sent if the contact is the `local` node.
    pub(crate) fn new(local: NodeId, contact: Contact<A>, request: Request) -> Self {
        Self {
            to: (contact.id != local).then_some(contact),
            request,
            response: None,
        }
    }
}

impl<A: Address> QueryTask<A> for SingleRequest<A> {
    fn next(&mut self, _: Option<&mut Lookup<A>>, idle: bool) -> QueryAction<A> {
        match self.to.take() {
            Some(contact) => QueryAction::Ask(contact, self.request.clone()),
            None => QueryAction::finish_if(idle),
        }
    }

    fn on_response(
        &mut self,
        _: &Contact<A>,
        response: Response<A>,
    ) -> Result<LookupUpdate<A>, InvalidResponse> {
        self.response = Some(response);
        Ok(Vec::new().into())
    }

    /// Unlike a lookup, it also returns contacts that this node found dead, as the caller examines
    /// the peer's table.
    fn event(&self, _: Option<&Lookup<A>>, end: &QueryEnd) -> Option<Event<A>> {
        Some(match self.response.clone() {
            Some(Response::Pong {
                unix,
                observed,
                version,
                ..
            }) => {
                let rtt = end.stats.elapsed;
                Event::Pong(end.with(Some(outcome::Pong {
                    unix,
                    observed,
                    rtt,
                    version,
                })))
            }
            Some(Response::Nodes { mut closer, .. }) => {
                closer.truncate(MAX_CLOSER);
                Event::Contacts(end.with(Some(outcome::Contacts {
                    closer,
                    rtt: end.rtt,
                })))
            }
            Some(Response::Space(space)) => Event::Space(end.with(Some(space))),
            _ => match self.request {
                Request::Ping => Event::Pong(end.with(None)),
                Request::Space | Request::Forget { .. } => Event::Space(end.with(None)),
                _ => Event::Contacts(end.with(None)),
            },
        })
    }
}
