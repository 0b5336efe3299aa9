//! One request to one contact: a PING, or the contacts that it knows near a key.

use alloc::vec::Vec;

use super::{InvalidResponse, Learned, QueryAction, QueryTask};
use crate::lookup::Lookup;
use crate::{Address, Contact, Duration, MAX_CLOSER, Outcome, QueryError, Request, Response};

/// A request that no other peer can answer.
#[derive(Debug)]
pub(crate) struct SingleRequest<A> {
    contact: Contact<A>,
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
    ) -> Result<Learned<A>, InvalidResponse> {
        self.response = Some((response, took));
        Ok(Vec::new().into())
    }

    /// Unlike a lookup, it also returns contacts that this node found dead: the caller wants to know what the peer
    /// believes.
    fn outcome(&self, _: Option<&Lookup<A>>, _: usize, elapsed: Duration) -> Option<Outcome<A>> {
        match self.response.clone()? {
            (Response::Pong { unix, observed }, _) => Some(Outcome::Pong {
                unix,
                observed,
                took: elapsed,
            }),
            (Response::Nodes { mut closer, .. }, took) => {
                closer.truncate(MAX_CLOSER);
                Some(Outcome::Contacts { closer, took })
            }
            _ => None,
        }
    }
}
