//! GETFH (RFC 8881 §18.8).

use forebay_proto::nfs4::{Status, ops::getfh::GetFhOk};

use super::{Context, FastResult};

pub(crate) fn run_now(cx: &Context<'_>) -> FastResult<GetFhOk> {
    let handle = cx.current().and_then(|node| cx.server.namespace.handle(node));
    let is_pending = cx.current().is_ok_and(|node| cx.server.namespace.is_node_pending(node));
    (!is_pending).then(|| handle.map(|handle| GetFhOk { handle }))
}

pub async fn run(cx: &Context<'_>) -> Result<GetFhOk, Status> {
    let handle = cx.server.namespace.handle(cx.current()?)?;
    cx.server.namespace.node_registered(cx.current()?).await?;
    Ok(GetFhOk { handle })
}
