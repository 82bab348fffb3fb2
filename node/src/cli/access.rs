//! `forebay export show --for`: shows a client's access to each export, and the reason.

use std::net::IpAddr;

use anyhow::{Context as _, ensure};
use forebay_server::{
    encryption::Shown,
    files::{ExportOptions, Squash, export::KeptOut},
};

use super::{
    asked::{Asked, list, name_alone},
    node::fetch,
};
use crate::{admin::Status, config::ExportConfig};

pub const EXAMPLES: &str = "\
Examples:
  forebay export show --for 10.1.2.3
  forebay export show /models --for 10.1.2.3 --encrypted
  forebay export show --for 10.1.2.3 --certificate render7.farm.example";

#[derive(Debug, clap::Args)]
pub struct ShowArguments {
    /// One export [default: all]
    #[arg(value_name = "/NAME", value_parser = name_alone)]
    name: Option<String>,
    /// The client's address, as the node sees it
    #[arg(long = "for", value_name = "ADDRESS")]
    client: IpAddr,
    /// It encrypts: xprtsec=tls
    #[arg(long)]
    encrypted: bool,
    /// A name in the certificate that it shows: xprtsec=mtls; repeatable
    #[arg(long, value_name = "NAME")]
    certificate: Vec<String>,
    #[command(flatten)]
    asked: Asked,
}

pub fn show(arguments: &ShowArguments) -> anyhow::Result<()> {
    let ShowArguments { name, client, encrypted, certificate, asked } = arguments;
    let shown = (*encrypted || !certificate.is_empty()).then(|| Shown::new(certificate));
    let status = fetch(asked.node.admin, "/status", 5)?;
    let status: Status = serde_json::from_str(&status).context("the answer is not a node's")?;
    let mut told = Vec::new();
    for export in list(asked)?.exports.iter().filter(|export| name.as_ref().is_none_or(|name| *name == export.name)) {
        let told_of = match (&export.failed, status.tls.as_str(), &shown) {
            (Some(why), ..) => format!("no: the node does not serve it: {why}"),
            (_, "required", None) => "no: the node serves only clients that encrypt".into(),
            (_, "" | "off", Some(_)) => "no: at this node nobody can encrypt (--tls-certificate)".into(),
            _ => {
                let options = export.options.iter().map(String::as_str);
                judged(&ExportConfig::new(&export.name, &export.source, options)?.options, *client, shown.as_ref())
            }
        };
        told.push((export.name.clone(), told_of));
    }
    ensure!(!told.is_empty(), "no such export; forebay export list has them");
    if asked.json {
        let told: serde_json::Map<_, _> = told.into_iter().map(|(name, why)| (name, why.into())).collect();
        println!("{}", serde_json::Value::from(told));
        return Ok(());
    }
    let width = told.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    told.iter().for_each(|(name, why)| println!("{name:width$}  {why}"));
    Ok(())
}

fn judged(options: &ExportOptions, client: IpAddr, shown: Option<&Shown>) -> String {
    let all = |of: Vec<String>| of.join(", ");
    match options.keeps_out(client, shown) {
        Some(KeptOut::Network) => {
            let networks = options.clients.iter().map(ToString::to_string).collect();
            return format!("no: {client} is in none of its networks: {}", all(networks));
        }
        Some(KeptOut::Clear) => return "no: it is for clients that encrypt (xprtsec=tls)".into(),
        Some(KeptOut::Certificate) => {
            return format!("no: it wants a certificate (xprtsec=mtls) of {}", all(options.certificates.clone()));
        }
        None => {}
    }
    let (uid, gid) = (options.anonymous_uid, options.anonymous_gid);
    let flavors: Vec<_> = options.security.flavors().iter().map(|flavor| flavor.name()).collect();
    let says = match (options.security.trusts(), flavors.len()) {
        (true, 1) => "users are who they say".to_owned(),
        (true, _) => format!("users say or prove who they are (sec={})", flavors.join(":")),
        (false, _) => format!("users prove who they are (sec={})", flavors.join(":")),
    };
    let who = match options.squash {
        Squash::None => format!("{says}, root too"),
        Squash::Root => format!("{says}, root is {uid}:{gid}"),
        Squash::All => format!("everybody is {uid}:{gid}"),
    };
    let groups = match options.squash {
        Squash::None | Squash::Root if options.looks_up_groups => ", in the groups that the node looks up",
        _ => "",
    };
    // An NFSv3 client sends MOUNT without TLS.
    let has_nfs3 = options.serves_nfs3() && !options.wants_tls();
    let access = if options.read_only { "read only" } else { "read and write" };
    format!("yes: {access}; {who}{groups}{}", if has_nfs3 { "" } else { "; not over NFSv3" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_reason_is_told() {
        let shown = |names: &[&str]| Some(Shown::new(names));
        for (options, shown, told) in [
            ("ro", None, "yes: read only; users are who they say, root is 65534:65534"),
            (
                "groups=server",
                None,
                "yes: read and write; users are who they say, root is 65534:65534, in the groups that the node looks up",
            ),
            ("all_squash,groups=server", None, "yes: read and write; everybody is 65534:65534"),
            (
                "sec=krb5p:krb5i",
                None,
                "yes: read and write; users prove who they are (sec=krb5p:krb5i), root is 65534:65534; not over NFSv3",
            ),
            (
                "sec=sys:krb5,no_root_squash",
                None,
                "yes: read and write; users say or prove who they are (sec=sys:krb5), root too",
            ),
            ("all_squash,anonuid=7,nfs3=off", None, "yes: read and write; everybody is 7:65534; not over NFSv3"),
            ("10.9.0.0/16,fd00::/8", None, "no: 10.1.2.3 is in none of its networks: 10.9.0.0/16, fd00::/8"),
            ("tls=required", None, "no: it is for clients that encrypt (xprtsec=tls)"),
            (
                "tls=required,no_root_squash",
                shown(&[]),
                "yes: read and write; users are who they say, root too; not over NFSv3",
            ),
            ("certificate=*.farm", None, "no: it wants a certificate (xprtsec=mtls) of *.farm"),
            ("certificate=*.farm", shown(&["a.desk"]), "no: it wants a certificate (xprtsec=mtls) of *.farm"),
            (
                "certificate=*.farm,ro,no_root_squash",
                shown(&["a.farm"]),
                "yes: read only; users are who they say, root too; not over NFSv3",
            ),
        ] {
            let export: ExportConfig = format!("/a=file:///x,{options}").parse().expect("an export");
            assert_eq!(judged(&export.options, [10, 1, 2, 3].into(), shown.as_ref()), told, "{options}");
        }
    }
}
