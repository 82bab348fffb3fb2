//! LOOKUP (RFC 8881 §18.13) and LOOKUPP (§18.14).

use forebay_proto::nfs4::{Status, ops::lookup::LookupArgs};

use super::{Context, FastResult, visits};
use crate::files::{Node, names, namespace::Authority};

pub(crate) fn run_now(cx: &mut Context<'_>, args: &LookupArgs) -> FastResult<()> {
    let found = match names::validate(&args.name).and_then(|name| Ok((name, cx.directory()?))) {
        Ok((name, node)) => cx.server.namespace.lookup_now(node, name, cx.caller)?,
        Err(status) => Err(status),
    };
    Some(found.map(|found| cx.set_current(found)))
}

pub async fn run(cx: &mut Context<'_>, args: &LookupArgs) -> Result<(), Status> {
    let name = names::validate(&args.name)?;
    let node = cx.directory()?;
    let found = cx.server.namespace.lookup_with(Authority::Client, node, name, cx.caller).await?;
    if let Node::File(found) = &found {
        visits::on_ask(cx, found);
    }
    cx.set_current(found);
    Ok(())
}

/// LOOKUPP.
pub async fn parent_for_nfs4(cx: &mut Context<'_>) -> Result<(), Status> {
    cx.server.namespace.check_below_nfs4_root(cx.directory()?, cx.caller).await?;
    parent(cx).await
}

pub async fn parent(cx: &mut Context<'_>) -> Result<(), Status> {
    let node = cx.directory()?;
    let found = cx.server.namespace.parent(node, cx.caller).await?;
    cx.set_current(found);
    Ok(())
}
