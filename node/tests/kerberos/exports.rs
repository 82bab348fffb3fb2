//! The security flavours that an export requires, and how the server reports them (RFC 8881 §2.6.3.1).

use forebay_proto::{
    nfs4::{
        Attr, FileHandle, Op, OpReply, Stateid, Status,
        ops::secinfo::{SecInfo, SecInfoNoNameArgs, SecInfoStyle},
    },
    rpc::GssService,
    xdr::Opaque,
};
use forebay_server::files::ExportOptions;

use crate::{
    common::{Lab, done, nfs3_client::Client, no_squash, ops::*, run, status},
    kerberos::{session, start},
};

fn lab() -> Lab {
    let requiring = |security: &str| ExportOptions { security: security.parse().unwrap(), nfs3: true, ..no_squash() };
    let lab =
        Lab::new(vec![("/open", no_squash()), ("/sealed", requiring("krb5p:krb5i")), ("/both", requiring("sys:krb5"))]);
    std::fs::write(lab.home().join("sealed/file"), "content").unwrap();
    lab
}

fn flavor_numbers(flavors: &[SecInfo]) -> Vec<u32> {
    let number = |flavor: &SecInfo| match flavor {
        SecInfo::Gss(info) => {
            assert_eq!((info.oid.len(), info.qop), (9, 0));
            390_002 + info.service
        }
        SecInfo::Flavor(flavor) => *flavor,
    };
    flavors.iter().map(number).collect()
}

/// Flavour numbers as Linux uses them: AUTH_SYS, AUTH_NONE, and the pseudo-flavours krb5, krb5i and krb5p.
const SYS: u32 = 1;
const NONE: u32 = 0;
const KRB5: u32 = 390_003;
const KRB5I: u32 = 390_004;
const KRB5P: u32 = 390_005;

#[tokio::test]
#[ignore = "with_a_realm runs it"]
async fn secinfo_lists_export_flavours() {
    let running = start(&lab()).await;
    let session = running.client("a").await;
    let no_name = |style| Op::SecInfoNoName(SecInfoNoNameArgs { style });
    for (name, expected) in [("open", vec![SYS, NONE]), ("sealed", vec![KRB5P, KRB5I]), ("both", vec![SYS, NONE, KRB5])]
    {
        let flavors = value!(done(&session, at_then("", [secinfo(name)])).await, SecInfo).flavors;
        assert_eq!(flavor_numbers(&flavors), expected, "{name}");
    }
    let root = done(&session, at_then("", [no_name(SecInfoStyle::CurrentFh)])).await;
    assert_eq!(
        flavor_numbers(&value!(root, SecInfoNoName).flavors),
        [SYS, NONE, KRB5, KRB5I, KRB5P],
        "root accepts all"
    );
}

#[tokio::test]
#[ignore = "with_a_realm runs it"]
async fn unaccepted_flavour_gets_wrongsec_on_entering_export() {
    let running = start(&lab()).await;
    let (weak, strong) =
        (running.client("a").await, session(running.address, "root", GssService::Privacy).await.unwrap());
    let handle = |replies: Vec<OpReply>| -> FileHandle { value!(replies, GetFh).handle };
    let root = handle(done(&strong, at_then("sealed", [getfh()])).await);
    let file = handle(done(&strong, at_then("sealed/file", [getfh()])).await);
    let wrong = |ops: Vec<Op>, at: usize| {
        let weak = &weak;
        async move {
            let replies = run(weak, ops.clone()).await;
            assert_eq!(replies.len(), at + 1, "{ops:?}: {replies:?}");
            assert_eq!(replies[at].status(), Status::WrongSec, "{ops:?}");
        }
    };
    let (get_type, any) = (getattr(&[Attr::Type]), Stateid::ANONYMOUS);
    wrong(at("sealed"), 1).await;
    wrong(vec![putfh(&root), get_type.clone()], 0).await;
    wrong(vec![putfh(&file), read(any, 0, 9)], 0).await;
    wrong(vec![putfh(&root), lookup("file")], 1).await;
    wrong(vec![putfh(&root), open("o", "file", READ, 0)], 1).await;
    // PUTFH defers the flavour check to the next operation, and SAVEFH makes none. That must not bypass the check.
    wrong(vec![putfh(&file), Op::SaveFh(()), read(any, 0, 9)], 2).await;
    wrong(vec![putfh(&file), Op::SaveFh(()), get_type.clone()], 2).await;
    wrong([vec![putfh(&file), Op::SaveFh(())], at("open"), vec![Op::RestoreFh(()), get_type.clone()]].concat(), 4)
        .await;
    // Any flavour may query the required flavours, and the lease time, which is a server-wide attribute.
    for ops in [
        vec![putfh(&root), secinfo("file")],
        vec![putfh(&file), Op::SecInfoNoName(SecInfoNoNameArgs { style: SecInfoStyle::CurrentFh })],
        vec![putfh(&root), getattr(&[Attr::LeaseTime])],
        vec![putfh(&root)],
    ] {
        assert_eq!(status(&weak, ops.clone()).await, Status::Ok, "{ops:?}");
    }
    done(&strong, vec![putfh(&file), read(any, 0, 9)]).await;
    // The export accepts krb5i but not plain krb5. An AUTH_SYS export rejects Kerberos.
    let (integrity, header) = (GssService::Integrity, GssService::None);
    let stronger = session(running.address, "daemon", integrity).await.unwrap();
    done(&stronger, vec![putfh(&root), get_type.clone()]).await;
    assert_eq!(status(&stronger, at("open")).await, Status::WrongSec);
    let krb5 = session(running.address, "bin", header).await.unwrap();
    assert_eq!(status(&krb5, vec![putfh(&root), get_type]).await, Status::WrongSec);
    done(&krb5, at("both")).await;
}

#[tokio::test]
#[ignore = "with_a_realm runs it"]
async fn pseudo_root_lists_exports_that_require_other_flavours() {
    let running = start(&lab()).await;
    let weak = running.client("a").await;
    let list = readdir(0, [0; 8], 4096, &[Attr::Type, Attr::RdattrError, Attr::MountedOnFileId]);
    let names: Vec<_> =
        value!(done(&weak, at_then("", [list])).await, ReadDir).entries.into_iter().map(|entry| entry.name).collect();
    assert_eq!(names.len(), 3, "{names:?}");
}

/// The server does not support Kerberos for NFSv3.
#[tokio::test]
#[ignore = "with_a_realm runs it"]
async fn nfs3_mounts_only_exports_that_allow_auth_sys() {
    let running = start(&lab()).await;
    let client = Client::connect(running.address, crate::common::credential(0)).await;
    client.mount("/open").await;
    client.mount("/both").await;
    let refused = client.call::<forebay_proto::nfs3::mount::Mnt>(Opaque::new("/sealed").unwrap()).await;
    assert_eq!(refused.unwrap_err().status, forebay_proto::nfs3::Status::Access);
}
