//! CLOSE (RFC 8881 §18.2). It returns the invalid special stateid.

use forebay_proto::nfs4::{Stateid, Status, ops::close::CloseArgs};

use super::{Context, FastResult};
use crate::server::locks::{Release, Reservation};

pub(crate) fn run_now(cx: &mut Context<'_>, args: &CloseArgs) -> FastResult<Stateid> {
    let (stateid, node, client) = (cx.real_stateid(&args.stateid).ok()?, cx.file().ok()?, cx.client().ok()?);
    let key = node.key();
    if client.taken_over {
        return None;
    }
    let closed = {
        let mut files = cx.server.files.of(key);
        // Locks and share reservations may first have to be released elsewhere, which `run` does.
        let (_, deny, lockers) = files.of_open(key, client.id, &stateid).ok()?;
        if deny != 0 || !lockers.is_empty() || files.has_pin(key) {
            return None;
        }
        files.close(key, client.id, &stateid)
    };
    Some(closed.map(|_| invalidate_stateid(cx)))
}

fn invalidate_stateid(cx: &mut Context<'_>) -> Stateid {
    cx.set_stateid(Stateid::INVALID);
    Stateid::INVALID
}

pub async fn run(cx: &mut Context<'_>, args: &CloseArgs) -> Result<Stateid, Status> {
    let stateid = cx.real_stateid(&args.stateid)?;
    let key = cx.file()?.key();
    let client = cx.client()?.id;
    cx.adopt_stateid(cx.file()?, &stateid)?;
    let (owner, deny, lockers) = cx.server.files.of(key).of_open(key, client, &stateid)?;
    for locker in lockers {
        cx.server.release(key, Release::Owner(&locker)).await?;
    }
    if deny != 0 {
        cx.server.release(key, Release::Share(Reservation { client, owner: &owner, bits: (0, 0) })).await?;
    }
    if cx.client()?.taken_over {
        if cx.server.files.of(key).is_last_open(key, client, &stateid) {
            // Release the locks and share reservations from the former home node, which this node's table lacks.
            cx.server.release(key, Release::Everything(client)).await?;
        }
        cx.server.holds.close(key, client, stateid.other, &owner);
    }
    let pin = cx.server.files.of(key).close(key, client, &stateid)?;
    if pin.is_some() && cx.file()?.volume().is_local() {
        // The last close of an unlinked file frees its blocks, which may block.
        let freed = tokio::task::spawn_blocking(move || drop(pin)).await;
        freed.map_err(|_| Status::ServerFault)?;
    }
    Ok(invalidate_stateid(cx))
}
