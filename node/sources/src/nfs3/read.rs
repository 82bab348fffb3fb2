//! READ: splits a request to the server's maximum size, and joins the results.
//!
//! The attributes that are returned are never newer than the data; see `pre_op_attributes`.

use bytes::{Bytes, BytesMut};
use forebay_proto::nfs3::{Fattr, Read, ReadArgs};
use forebay_vfs::{
    ObjectId, SourceError, SourceHandle,
    remote::{Data, DataRead, RequestContext},
};
use futures_util::{StreamExt, stream::FuturesOrdered};

use super::{
    Nfs3Source, attributes,
    engine::Request,
    errors::source_error,
    lookup::filehandle,
    pre_op_attributes::{PreOpTracker, same_version},
};
use crate::counters::Kind;
use crate::rpc::split::pieces;

/// The parameters of one read.
#[derive(Clone, Copy, Debug)]
struct Range<'a> {
    handle: &'a SourceHandle,
    offset: u64,
    count: u32,
    /// Whether to retry on NFS3ERR_JUKEBOX.
    retry_jukebox: bool,
    /// The file's attributes before the read.
    before: Fattr,
}

/// Data that was read, and whether the attributes stayed unchanged throughout.
#[derive(Debug)]
struct Piece {
    bytes: Bytes,
    eof: bool,
    /// The attributes in the last reply.
    after: Option<Fattr>,
    unchanged: bool,
}

impl Nfs3Source {
    pub(super) async fn read_data(
        &self,
        by: &RequestContext,
        file: &ObjectId,
        offset: u64,
        count: u32,
    ) -> Result<DataRead, SourceError> {
        self.read_consistent(by, &file.handle, offset, count, true).await
    }

    /// Reads, and retries if necessary, until the attributes are known not to be newer than the data.
    pub(super) async fn read_consistent(
        &self,
        by: &RequestContext,
        handle: &SourceHandle,
        offset: u64,
        count: u32,
        retry_jukebox: bool,
    ) -> Result<DataRead, SourceError> {
        let max = self.engine.limits().await?.read_max;
        let mut pre_op = PreOpTracker::new(self.engine.attr_cache.get(handle));
        loop {
            let before = match pre_op.before() {
                Some(before) => before,
                None => self.getattr(by, handle).await.inspect(|fattr| pre_op.set_before(*fattr))?,
            };
            let range = Range { handle, offset, count, retry_jukebox, before };
            let Piece { bytes, eof, after, unchanged } = self.read_range(by, range, max).await?;
            if let Some(fattr) = pre_op.evaluate(after, unchanged) {
                self.engine.counters.read(bytes.len());
                return Ok(DataRead { attributes: attributes::object(&fattr), data: Data { bytes, eof } });
            }
            self.engine.counters.retried(Kind::Read);
        }
    }

    /// Reads a range in concurrent pieces.
    async fn read_range(&self, by: &RequestContext, range: Range<'_>, max: u32) -> Result<Piece, SourceError> {
        if range.count <= max {
            return self.read_piece(by, range).await;
        }
        let parts: Vec<_> = pieces(range.count, max).collect();
        let mut reading: FuturesOrdered<_> = parts
            .iter()
            .map(|(at, size)| {
                let offset = range.offset.saturating_add((*at).into());
                self.read_piece(by, Range { offset, count: *size, ..range })
            })
            .collect();
        let mut bytes = BytesMut::with_capacity(range.count as usize);
        let (mut eof, mut after, mut unchanged) = (false, None, true);
        let mut index = 0;
        while let Some(piece) = reading.next().await {
            let piece = piece?;
            bytes.extend_from_slice(&piece.bytes);
            (eof, after, unchanged) = (piece.eof, piece.after, unchanged && piece.unchanged);
            if eof || piece.bytes.len() < parts[index].1 as usize {
                break;
            }
            index += 1;
        }
        Ok(Piece { bytes: bytes.freeze(), eof, after, unchanged })
    }

    /// Reads one piece, and continues after short reads until it is complete or the file ends.
    async fn read_piece(&self, by: &RequestContext, range: Range<'_>) -> Result<Piece, SourceError> {
        let mut piece = self.read_once(by, range).await?;
        let mut all = BytesMut::new();
        while !piece.eof && piece.bytes.len() < range.count as usize {
            if all.is_empty() {
                all.extend_from_slice(&piece.bytes);
            }
            let have = all.len() as u32;
            let offset = range.offset.saturating_add(have.into());
            let more = self.read_once(by, Range { offset, count: range.count - have, ..range }).await?;
            if more.bytes.is_empty() && !more.eof {
                // An empty reply without EOF would make this loop endless.
                return Err(SourceError::Errno(libc::EIO));
            }
            all.extend_from_slice(&more.bytes);
            let unchanged = piece.unchanged && more.unchanged;
            // The data stays in `all` until the piece is complete.
            let bytes = if more.eof || all.len() >= range.count as usize { all.split().freeze() } else { Bytes::new() };
            piece = Piece { bytes, unchanged, ..more };
        }
        Ok(piece)
    }

    async fn read_once(&self, by: &RequestContext, range: Range<'_>) -> Result<Piece, SourceError> {
        let Range { handle, offset, count, retry_jukebox, before } = range;
        let payload = count as usize;
        let request = Request { payload, retry_jukebox, ..Request::new(&self.engine, Kind::Read, by) };
        let arguments = ReadArgs { file: filehandle(handle)?, offset, count };
        let mut response = self.engine.call::<Read>(&request, &arguments).await?;
        let ok = match &mut response.reply {
            Ok(ok) => ok,
            Err(failed) => return Err(source_error(failed.status)),
        };
        let (after, eof) = (ok.attributes, ok.eof);
        let mut bytes = std::mem::take(&mut ok.data).into_bytes();
        bytes.truncate(count as usize);
        if let Some(after) = &after {
            self.engine.attr_cache.insert(handle, after);
        }
        let unchanged = after.is_some_and(|after| same_version(&after, &before));
        Ok(Piece { bytes: response.detach(bytes), eof, after, unchanged })
    }
}
