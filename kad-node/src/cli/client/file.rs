//! Downloads stored files, and resumes a response that breaks off.

use std::io;
use std::ops::Range;

use axum::body::BodyDataStream;
use axum::http::header::{CONTENT_LENGTH, CONTENT_RANGE, RANGE};
use axum::response::Response;
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};

use super::{Client, Request, read_header, segment};
use crate::api::types::{Code, Listing, ListingQuery, SECRET_HEADER};
use crate::cli::failure::Failure;
use crate::files::Reference;
use crate::files::directory::{DirectoryError, Source};

/// Requests in a row that may end without a byte. The download then fails.
const MAX_EMPTY_RESPONSES: usize = 3;

/// A stored file, or an entry of a stored directory.
#[derive(Clone)]
pub(crate) struct RemoteFile {
    pub(crate) client: Client,
    pub(crate) reference: Reference,
    /// The path within a directory; empty for the whole file.
    pub(crate) path: Vec<u8>,
}

/// The bytes of a range, in order.
pub(crate) struct Download {
    file: RemoteFile,
    pub(crate) remaining: Range<u64>,
    body: Option<BodyDataStream>,
}

/// The ZIP file of a stored directory. Its errors contain a [`Failure`].
#[derive(Clone)]
pub(crate) struct RemoteArchive {
    file: RemoteFile,
    size: u64,
}

impl RemoteFile {
    /// Downloads from an offset within the file to its end.
    pub(crate) async fn download(&self, offset: u64) -> Result<Download, Failure> {
        let response = self
            .read((offset > 0).then(|| format!("{offset}-")))
            .await?;
        let length: u64 = read_header(&response, CONTENT_LENGTH, |length| length.parse().ok())?;
        Ok(Download {
            file: self.clone(),
            remaining: offset..offset + length,
            body: Some(response.into_body().into_data_stream()),
        })
    }

    /// The archive that contains this entry.
    pub(crate) async fn archive(&self) -> Result<RemoteArchive, Failure> {
        let file = Self {
            path: Vec::new(),
            ..self.clone()
        };
        let response = file
            .read(Some("0-0".to_owned()))
            .await
            .map_err(|failure| match failure.code() {
                Some(Code::RangeNotSatisfiable) => DirectoryError::NotADirectory.into(),
                _ => failure,
            })?;
        let size = read_header(&response, CONTENT_RANGE, |range| {
            range.rsplit_once('/')?.1.parse().ok()
        })?;
        Ok(RemoteArchive { file, size })
    }

    pub(crate) async fn list(&self, query: &ListingQuery) -> Result<Listing, Failure> {
        self.request("/").query(query).json().await
    }

    async fn read(&self, range: Option<String>) -> Result<Response, Failure> {
        self.request("")
            .header(RANGE, range.map(|range| format!("bytes={range}")))
            .send()
            .await
    }

    fn request(&self, suffix: &str) -> Request<'_> {
        let names = self
            .path
            .split(|byte| *byte == b'/')
            .filter(|name| !name.is_empty());
        let url = names.fold(format!("/v1/files/{}", self.reference.key), |url, name| {
            url + "/" + &segment(name)
        });
        let reference = self.reference.reveal();
        self.client.get(url + suffix).header(
            SECRET_HEADER,
            reference.split_once('#').map(|(_, secret)| secret),
        )
    }
}

impl Download {
    /// The next bytes; `None` only after the last byte.
    ///
    /// The node ends a response early if a chunk is missing, or if the reader pauses while other
    /// transfers wait. The next request returns either the rest or the reason.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
        if self.remaining.is_empty() {
            return Ok(None);
        }
        let first = self.remaining.start;
        let last = self.remaining.end - 1;
        for _ in 0..=MAX_EMPTY_RESPONSES {
            let mut body = match self.body.take() {
                Some(body) => body,
                None => self
                    .file
                    .read(Some(format!("{first}-{last}")))
                    .await?
                    .into_body()
                    .into_data_stream(),
            };
            if let Some(Ok(piece)) = body.next().await {
                self.remaining.start += piece.len() as u64;
                self.body = Some(body);
                return Ok(Some(piece));
            }
        }
        Err(Failure::new(
            Code::Incomplete,
            format!("the download has broken off at byte {first}"),
        )
        .with_hint("run the command again"))
    }
}

impl Source for RemoteArchive {
    fn size(&self) -> u64 {
        self.size
    }

    fn read(&self, range: Range<u64>) -> BoxStream<'static, io::Result<Bytes>> {
        let download = Download {
            file: self.file.clone(),
            remaining: range,
            body: None,
        };
        let pieces = stream::try_unfold(download, |mut download| async move {
            Ok::<_, Failure>(download.next().await?.map(|piece| (piece, download)))
        });
        pieces.map_err(io::Error::other).boxed()
    }
}
