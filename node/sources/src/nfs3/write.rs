//! WRITE, COMMIT and SETATTR. A large write is split to the server's maximum size.
//!
//! The reported count covers only the contiguous prefix that was written, and the attributes are from after its last
//! byte. Pre-operation attributes are dropped after a retransmission, because the server may have run the call twice.

use bytes::Bytes;
use forebay_proto::{
    nfs3::{self, Commit, CommitArgs, Fattr, Sattr, SetAttr, SetAttrArgs, StableHow, Write, WriteArgs},
    xdr::Opaque,
};
use forebay_vfs::{
    ObjectId, SetAttributes, SourceError,
    remote::{Committed, RequestContext, WccData, Written},
};
use futures_util::{StreamExt, stream::FuturesOrdered};

use super::{Nfs3Source, attributes, engine::Request, errors::source_error, lookup::filehandle};
use crate::{counters::Kind, rpc::split::pieces};

/// Maximum bytes per call. A larger request results in a short write.
const WRITE_MAX: u32 = 1 << 30;

/// What one or several WRITEs did.
#[derive(Clone, Copy, Debug)]
struct Piece {
    count: u32,
    stable: bool,
    verifier: u64,
    /// The pieces had different verifiers, so no single COMMIT proves that all of them are stable.
    is_mixed: bool,
    before: Option<u64>,
    after: Option<Fattr>,
}

impl Piece {
    /// Combines two consecutive pieces.
    fn and(self, next: Self) -> Self {
        let is_mixed = self.is_mixed || next.is_mixed || self.verifier != next.verifier;
        Self { count: self.count + next.count, stable: self.stable && next.stable, is_mixed, after: next.after, ..self }
    }
}

impl Nfs3Source {
    pub(super) async fn write_data(
        &self,
        by: &RequestContext,
        file: &ObjectId,
        offset: u64,
        data: Bytes,
        stable: bool,
    ) -> Result<Written, SourceError> {
        let max = self.engine.limits().await?.write_max;
        let count = u32::try_from(data.len()).unwrap_or(WRITE_MAX).min(WRITE_MAX);
        let parts: Vec<_> = pieces(count, max).collect();
        // The last piece is sent after the others, so that its attributes reflect all of them.
        let Some((last, others)) = parts.split_last() else { return Err(SourceError::Errno(libc::EINVAL)) };
        let write = |(at, size): (u32, u32)| {
            let part = data.slice(at as usize..(at + size) as usize);
            self.write_piece(by, file, offset.saturating_add(at.into()), part, stable)
        };
        let mut writing: FuturesOrdered<_> = others.iter().map(|part| write(*part)).collect();
        let (mut written, mut failed, mut index): (Option<Piece>, _, _) = (None, None, 0);
        while let Some(piece) = writing.next().await {
            match piece {
                // Pieces after a gap may be written, but are not counted.
                Ok(piece) if failed.is_none() => {
                    if piece.count < others[index].1 {
                        failed = Some(SourceError::Errno(libc::EIO));
                    }
                    // A concurrent piece's pre-operation attributes need not predate the other pieces.
                    written = Some(written.map_or(Piece { before: None, ..piece }, |sum| sum.and(piece)));
                }
                Ok(_) => {}
                Err(error) => failed = failed.or(Some(error)),
            }
            index += 1;
        }
        if failed.is_none() {
            match write(*last).await {
                Ok(piece) => written = Some(written.map_or(piece, |sum| sum.and(piece))),
                Err(error) => failed = Some(error),
            }
        }
        let Some(written) = written else { return Err(failed.unwrap_or(SourceError::Errno(libc::EIO))) };
        if written.is_mixed && !written.stable && !stable {
            let rewritten = Box::pin(self.write_data(by, file, offset, data.clone(), true)).await?;
            return Ok(Written { changed: WccData { before: None, ..rewritten.changed }, ..rewritten });
        }
        // A later piece that failed may still have been written after these attributes were taken.
        let after = written.after.filter(|_| failed.is_none());
        let attributes = self.or_getattr(by, &file.handle, after).await?;
        let Piece { count, stable, verifier, before, .. } = written;
        Ok(Written { count, stable, verifier, changed: WccData { before, attributes } })
    }

    /// Checks write permission with an empty WRITE, because NFSv3 has no OPEN.
    pub(super) async fn check_write_access(&self, by: &RequestContext, file: &ObjectId) -> Result<(), SourceError> {
        self.write_once(by, file, 0, Bytes::new(), false).await.map(drop)
    }

    /// Writes one piece, and continues after short writes until it is complete or an error occurs.
    async fn write_piece(
        &self,
        by: &RequestContext,
        file: &ObjectId,
        offset: u64,
        data: Bytes,
        stable: bool,
    ) -> Result<Piece, SourceError> {
        let mut sum: Option<Piece> = None;
        loop {
            let done = sum.map_or(0, |sum| sum.count);
            let rest = data.slice(done as usize..);
            match (self.write_once(by, file, offset.saturating_add(done.into()), rest, stable).await, sum) {
                (Ok(piece), before) => {
                    let total = before.map_or(piece, |sum| Piece { before: None, ..sum.and(piece) });
                    if total.count as usize >= data.len() {
                        return Ok(total);
                    }
                    sum = Some(total);
                }
                (Err(_), Some(sum)) => return Ok(Piece { before: None, after: None, ..sum }),
                (Err(error), None) => return Err(error),
            }
        }
    }

    async fn write_once(
        &self,
        by: &RequestContext,
        file: &ObjectId,
        offset: u64,
        data: Bytes,
        stable: bool,
    ) -> Result<Piece, SourceError> {
        let length = u32::try_from(data.len()).expect("writes are split to fit in a call");
        let request =
            Request { payload: data.len(), is_prefetch: false, ..Request::new(&self.engine, Kind::Write, by) };
        let arguments = WriteArgs {
            file: filehandle(&file.handle)?,
            offset,
            count: length,
            stable: if stable { StableHow::FileSync } else { StableHow::Unstable },
            data: Opaque::new(data).expect("writes are split to fit in a call"),
        };
        let response = self.engine.call::<Write>(&request, &arguments).await?;
        let ok = response.reply.map_err(|failed| source_error(failed.status))?;
        if ok.count == 0 && length > 0 {
            return Err(SourceError::Errno(libc::EIO));
        }
        let count = ok.count.min(length);
        self.engine.counters.written(count as usize);
        if let Some(after) = &ok.file.after {
            self.engine.attr_cache.insert(&file.handle, after);
        }
        Ok(Piece {
            count,
            stable: ok.committed == StableHow::FileSync,
            verifier: u64::from_be_bytes(ok.verifier),
            is_mixed: false,
            before: attributes::before(&ok.file).filter(|_| !response.resent),
            after: ok.file.after,
        })
    }

    pub(super) async fn commit_data(&self, by: &RequestContext, file: &ObjectId) -> Result<Committed, SourceError> {
        let request = Request { is_prefetch: false, ..Request::new(&self.engine, Kind::Commit, by) };
        let arguments = CommitArgs { file: filehandle(&file.handle)?, offset: 0, count: 0 };
        let response = self.engine.call::<Commit>(&request, &arguments).await?;
        let ok = response.reply.map_err(|failed| source_error(failed.status))?;
        let attributes = self.or_getattr(by, &file.handle, ok.file.after).await?;
        Ok(Committed { verifier: u64::from_be_bytes(ok.verifier), attributes })
    }

    pub(super) async fn set_attributes_of(
        &self,
        by: &RequestContext,
        file: &ObjectId,
        set: &SetAttributes,
    ) -> Result<WccData, SourceError> {
        let (wcc, resent) = self.setattr(by, file, attributes::to_sattr(set)).await?;
        let attributes = self.or_getattr(by, &file.handle, wcc.after).await?;
        Ok(WccData { before: attributes::before(&wcc).filter(|_| !resent), attributes })
    }

    /// SETATTR, and whether it was sent more than once.
    pub(super) async fn setattr(
        &self,
        by: &RequestContext,
        file: &ObjectId,
        set: Sattr,
    ) -> Result<(nfs3::WccData, bool), SourceError> {
        let request = Request { is_prefetch: false, ..Request::new(&self.engine, Kind::SetAttr, by) };
        let arguments = SetAttrArgs { file: filehandle(&file.handle)?, attributes: set, guard: None };
        let response = self.engine.call::<SetAttr>(&request, &arguments).await?;
        match response.reply {
            Ok(wcc) => Ok((wcc, response.resent)),
            Err(failed) => Err(source_error(failed.status)),
        }
    }
}
