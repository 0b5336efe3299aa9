//! One request to one contact: a PING, or the contacts that it knows near a key.

use alloc::vec::Vec;

use crate::lookup::Lookup;
use crate::task::{Hints, InvalidResponse, QueryAction, QueryEnd, QueryTask};
use crate::{Address, Contact, Duration, Event, MAX_CLOSER, QueryError, Request, Response, outcome};

/// A request that no other peer can answer.
#[derive(Debug)]
pub(crate) struct SingleRequest<A> {
    contact: Contact<A>,
    is_ping: bool,
    /// Until it is sent.
    request: Option<Request>,
    response: Option<(Response<A>, Duration)>,
    /// Why there is no response.
    pub(super) error: QueryError,
}

impl<A> SingleRequest<A> {
    pub(crate) const fn new(contact: Contact<A>, request: Request) -> Self {
        Self {
            contact,
            is_ping: matches!(request, Request::Ping),
            request: Some(request),
            response: None,
            error: QueryError::Unanswered,
        }
    }

    /// The same where the contact is this node itself.
    pub(crate) fn never_sent(self) -> Self {
        let (request, error) = (None, QueryError::NotAsked);
        Self {
            request,
            error,
            ..self
        }
    }
}

impl<A: Address> QueryTask<A> for SingleRequest<A> {
    fn next(&mut self, _: Option<&mut Lookup<A>>, idle: bool) -> QueryAction<A> {
        match self.request.take() {
            Some(request) => QueryAction::Ask(self.contact.clone(), request),
            None if idle => QueryAction::Finish,
            None => QueryAction::Wait,
        }
    }

    fn on_response(
        &mut self,
        _: &Contact<A>,
        response: Response<A>,
        took: Duration,
    ) -> Result<Hints<A>, InvalidResponse> {
        self.response = Some((response, took));
        Ok(Vec::new().into())
    }

    /// Unlike a lookup, it also returns contacts that this node found dead: the caller wants to know what the peer
    /// believes.
    fn event(&self, _: Option<&Lookup<A>>, end: &QueryEnd) -> Option<Event<A>> {
        Some(match self.response.clone() {
            Some((Response::Pong { unix, observed }, _)) => {
                let took = end.stats.took;
                Event::Pong(end.with(Some(outcome::Pong { unix, observed, took })))
            }
            Some((Response::Nodes { mut closer, .. }, took)) => {
                closer.truncate(MAX_CLOSER);
                Event::Contacts(end.with(Some(outcome::Contacts { closer, took })))
            }
            _ if self.is_ping => Event::Pong(end.with(None)),
            _ => Event::Contacts(end.with(None)),
        })
    }
}
