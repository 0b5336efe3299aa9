//! A lookup that sends a request of the application to each node on its way.

use crate::interface::outcome;
use crate::lookup::{Lookup, Step};
use crate::protocol::call::{Call, CallAnswer};
use crate::protocol::message::{Request, Response};
use crate::task::{InvalidResponse, LookupUpdate, QueryAction, QueryEnd, QueryTask};
use crate::{Address, Contact, Event};

#[derive(Debug)]
pub(crate) struct CallTask<A> {
    call: Call,
    /// The latest answer, until it is reported. The query advances after each response.
    answered: Option<(Contact<A>, CallAnswer)>,
}

impl<A> CallTask<A> {
    pub(crate) const fn new(call: Call) -> Self {
        Self {
            call,
            answered: None,
        }
    }
}

impl<A: Address> QueryTask<A> for CallTask<A> {
    fn next(&mut self, lookup: Option<&mut Lookup<A>>, idle: bool) -> QueryAction<A> {
        if let Some((from, answer)) = self.answered.take() {
            return QueryAction::Report(from, answer);
        }
        match lookup.map_or(Step::Done, Lookup::next) {
            Step::Ask(contact) => QueryAction::Ask(contact, Request::Call(self.call.clone())),
            Step::Wait => QueryAction::Wait,
            // A node on the way may be the only node with an answer.
            Step::Done => QueryAction::finish_if(idle),
        }
    }

    fn on_response(
        &mut self,
        from: &Contact<A>,
        response: Response<A>,
    ) -> Result<LookupUpdate<A>, InvalidResponse> {
        let Response::Called { answer, closer } = response else {
            return Err(InvalidResponse);
        };
        self.answered = Some((from.clone(), answer));
        Ok(closer.into())
    }

    fn event(&self, lookup: Option<&Lookup<A>>, end: &QueryEnd) -> Option<Event<A>> {
        let closest = outcome::Closest(lookup?.results().collect());
        let has_result = !closest.0.is_empty();
        Some(Event::Closest(end.with(has_result.then_some(closest))))
    }
}
