//! Reads server-sent events.

use std::io;
use std::time::Duration;

use axum::response::Response;
use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt as _, TryStreamExt as _};
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _};
use tokio::time::sleep;
use tokio_util::io::StreamReader;

use super::{Client, MAX_RESPONSE, decode};
use crate::api::types::{Code, Problem};
use crate::cli::failure::Failure;
use crate::cli::output::{eprint_line, warn};

/// The pause before each attempt to reach a node that has stopped.
pub(crate) const RECONNECT_DELAY: Duration = Duration::from_millis(250);

/// One response with events.
pub(crate) struct Events {
    reader: StreamReader<BoxStream<'static, io::Result<Bytes>>, Bytes>,
}

/// Events that continue after a restart of the node, which then repeats its current state.
pub(crate) struct Watch<'a> {
    client: &'a Client,
    url: String,
    events: Events,
    /// The `Last-Event-ID` of the next connection.
    last_id: Option<u64>,
}

impl Events {
    pub(crate) async fn open(client: &Client, url: &str) -> Result<Self, Failure> {
        Ok(Self::of(client.get(url).send().await?))
    }

    pub(crate) fn of(response: Response) -> Self {
        let body = response.into_body().into_data_stream();
        Self {
            reader: StreamReader::new(body.map_err(io::Error::other).boxed()),
        }
    }

    /// The next event with its name; `None` at the end. Fails with the first problem.
    pub(crate) async fn next_of_any<T: DeserializeOwned>(
        &mut self,
    ) -> Result<Option<(String, T)>, Failure> {
        let mut name = String::new();
        while let Some(line) = self.line().await {
            match line.split_once(": ") {
                Some(("event", value)) => value.clone_into(&mut name),
                Some(("data", json)) if name == "problem" => {
                    return Err(decode::<Problem>(json.as_bytes())?.into());
                }
                Some(("data", json)) => return Ok(Some((name, decode(json.as_bytes())?))),
                _ => {}
            }
        }
        Ok(None)
    }

    /// The next event with this name; `None` once the node has stopped. Warns of the first problem
    /// until then, and reports a recovery.
    pub(crate) async fn next<T: DeserializeOwned>(
        &mut self,
        wanted: &str,
    ) -> Result<Option<T>, Failure> {
        let mut name = String::new();
        let mut has_warned = false;
        while let Some(line) = self.line().await {
            match line.split_once(": ") {
                Some(("event", value)) => value.clone_into(&mut name),
                Some(("data", json)) if name == wanted => return decode(json.as_bytes()).map(Some),
                Some(("data", json)) if name == "problem" && !has_warned => {
                    warn(&format!(
                        "{}; trying again",
                        decode::<Problem>(json.as_bytes())?
                    ));
                    has_warned = true;
                }
                Some(("data", _)) if name == "recovered" => {
                    eprint_line("the watch has recovered");
                    has_warned = false;
                }
                _ => {}
            }
        }
        Ok(None)
    }

    /// The next complete line.
    async fn line(&mut self) -> Option<String> {
        let mut line = String::new();
        (&mut self.reader)
            .take(MAX_RESPONSE as u64)
            .read_line(&mut line)
            .await
            .ok()?;
        (line.pop()? == '\n').then_some(line)
    }
}

impl<'a> Watch<'a> {
    pub(crate) async fn open(client: &'a Client, url: String) -> Result<Self, Failure> {
        Ok(Self {
            events: Events::open(client, &url).await?,
            client,
            url,
            last_id: None,
        })
    }

    /// Sets the id of the event after which a restarted node continues.
    pub(crate) const fn resume_after(&mut self, id: Option<u64>) {
        self.last_id = id;
    }

    pub(crate) async fn next<T: DeserializeOwned>(&mut self, wanted: &str) -> Result<T, Failure> {
        loop {
            if let Some(event) = self.events.next(wanted).await? {
                return Ok(event);
            }
            warn("the node has stopped; waiting for it to start again");
            self.events = self.reconnect().await?;
        }
    }

    async fn reconnect(&self) -> Result<Events, Failure> {
        loop {
            sleep(RECONNECT_DELAY).await;
            let request = self
                .client
                .get(&self.url)
                .header("last-event-id", self.last_id);
            match request.send().await.map(Events::of) {
                Err(failure)
                    if matches!(failure.code(), Some(Code::NotRunning | Code::Unavailable)) => {}
                opened => return opened,
            }
        }
    }
}
