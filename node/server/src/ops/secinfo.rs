//! SECINFO (RFC 8881 §18.29) and SECINFO_NO_NAME (§18.45). Wherever AUTH_SYS is accepted, so is AUTH_NONE, as the
//! anonymous user.

use forebay_proto::{
    nfs4::{
        Status,
        ops::secinfo::{GssInfo, SecInfo, SecInfoArgs, SecInfoNoNameArgs, SecInfoOk, SecInfoStyle},
    },
    rpc::AuthFlavor,
    xdr::{List, Opaque},
};

use super::Context;
use crate::files::{
    Node, names,
    security::{Flavor, Security},
};

/// The OID of Kerberos (RFC 1964 §1), without the ASN.1 tag and length, as GSS libraries and Linux expect it.
const KERBEROS: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x12, 0x01, 0x02, 0x02];

pub async fn run(cx: &mut Context<'_>, args: &SecInfoArgs) -> Result<SecInfoOk, Status> {
    let name = names::validate(&args.name)?;
    let found = cx.server.namespace.lookup(cx.directory()?, name, cx.caller).await?;
    Ok(build_reply(cx, &found))
}

pub async fn no_name(cx: &mut Context<'_>, args: &SecInfoNoNameArgs) -> Result<SecInfoOk, Status> {
    let node = match args.style {
        SecInfoStyle::CurrentFh => cx.current()?.clone(),
        SecInfoStyle::Parent => cx.server.namespace.parent(cx.directory()?, cx.caller).await?,
    };
    Ok(build_reply(cx, &node))
}

fn build_reply(cx: &mut Context<'_>, node: &Node) -> SecInfoOk {
    // RFC 8881 §2.6.3.1.1.8: a reply with flavours consumes the current filehandle.
    cx.clear_current();
    let pseudo = if cx.server.kerberos().is_some() { Security::any() } else { Security::default() };
    let security = match node {
        Node::File(node) => &node.export.options.security,
        Node::Pseudo(_) => &pseudo,
    };
    let flavors = security.flavors().iter().flat_map(|flavor| entries(*flavor)).collect();
    SecInfoOk { flavors: List::new(flavors).expect("the security flavors fit in the list") }
}

fn entries(flavor: Flavor) -> Vec<SecInfo> {
    match flavor.service() {
        None => vec![SecInfo::Flavor(AuthFlavor::SYS.0), SecInfo::Flavor(AuthFlavor::NONE.0)],
        Some(service) => {
            let oid = Opaque::new(KERBEROS).expect("the Kerberos OID is within the limit");
            vec![SecInfo::Gss(GssInfo { oid, qop: 0, service: service as u32 })]
        }
    }
}
