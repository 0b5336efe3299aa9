//! A future or a stream that is created at its first poll, from arguments that can change until
//! then.

type Start<'a, A, R> = Box<dyn FnOnce(A) -> R + Send + 'a>;

/// The arguments `A` of an operation, and later the running operation `R`.
pub(super) struct Lazy<'a, A, R> {
    pending: Option<(A, Start<'a, A, R>)>,
    running: Option<R>,
}

impl<'a, A, R> Lazy<'a, A, R> {
    pub(super) fn new(arguments: A, start: impl FnOnce(A) -> R + Send + 'a) -> Self {
        Self {
            pending: Some((arguments, Box::new(start))),
            running: None,
        }
    }

    /// The arguments, to set an option. Panics if the operation has started.
    pub(super) fn arguments(&mut self) -> &mut A {
        let pending = self.pending.as_mut();
        let (arguments, _) = pending.expect("options must be set before the first poll");
        arguments
    }

    /// The running operation, which the first call starts.
    pub(super) fn running(&mut self) -> &mut R {
        self.running.get_or_insert_with(|| {
            let (arguments, start) = self.pending.take().expect("an operation starts once");
            start(arguments)
        })
    }
}
