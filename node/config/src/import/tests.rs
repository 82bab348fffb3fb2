use forebay_server::files::{Squash, clients::Name};

use super::*;
use crate::{ExportSettings, Options, Settings};

const FSTAB: &str = "filer:/vol /srv nfs vers=3 0 0";

fn run(exports: &str, fstab: &str, rootdir: &str) -> Result<Imported, String> {
    let text = |name: &str, content: &str| [Text { name: name.into(), content: content.into() }];
    import(&text("exports", exports), &text("fstab", fstab), Path::new(rootdir)).map_err(|errors| errors.join("\n"))
}

fn settings(exports: &str, fstab: &str, rootdir: &str) -> Settings {
    let options: Options = crate::file::parse(&run(exports, fstab, rootdir).unwrap().configuration).unwrap();
    let settings = Settings::resolve(Options { keytab: Some("/k".into()), ..options }).unwrap();
    Settings { exports: crate::all_meant(&settings.exports, crate::ExportSettings::with_defaults).unwrap(), ..settings }
}

fn lines(exports: &str, fstab: &str) -> Vec<String> {
    settings(exports, fstab, "/").exports.iter().map(|export| export.line(&export.given)).collect()
}

/// What a client with these names gets.
fn access(export: &ExportSettings, address: &str, names: &str) -> &'static str {
    let answers = |name: &Name| Some(names.split(' ').any(|it| it == name.to_string()));
    let rule = export.rules().into_iter().find(|rule| rule.admits(address.parse().unwrap(), &answers) == Some(true));
    rule.map_or("none", |rule| match (rule.read_only, rule.squash) {
        (true, _) => "ro",
        (false, Squash::None) => "root",
        (false, _) => "rw",
    })
}

#[test]
fn spellings_of_one_file_give_one_configuration() {
    let expected = lines("\"/srv/old shows\" 10.1.0.0/16(rw,insecure) *(ro,insecure)", FSTAB);
    assert!(expected[0].starts_with("/srv/old shows=nfs3://filer/vol/old%20shows,"), "{expected:?}");
    let report = "(sync,wdelay,hide,no_subtree_check,sec=sys,RW,insecure,root_squash,no_all_squash)";
    let (writable, read_only) = (report.replace("RW", "rw"), report.replace("RW", "ro"));
    for text in [
        "/srv/old\\040shows/\t10.1.0.0/255.255.0.0(rw,insecure)\t(insecure)\r\n",
        "# all \\\n\n  /srv//\"old shows\" -insecure,fsid=3 \\\r\n\t10.1.0.0/16(rw) \\\n * # 10.2.0.0/16(rw) \\\n",
        "'/srv/old shows' -insecure\n'/srv/old shows' 10.1.0.0/16(ro,rw,insecure) 10.1.0.0/16(no_root_squash)"
            .replace('\'', "\"")
            .as_str(),
        &format!("/srv/old shows\t10.1.0.0/16{writable}\n/srv/old shows\n\t\t<world>{read_only}\n"),
    ] {
        assert_eq!(lines(text, FSTAB), expected, "{text}");
    }
}

#[test]
fn what_cannot_be_read_or_would_grant_more_names_its_line_and_cause() {
    for (line, cause) in [
        ("/srv a(rw, sync)", "without spaces"),
        ("\"/srv a(rw)", "not closed"),
        ("  b(rw)", "to continue a line"),
        ("/srv/../etc a", "without `..`"),
        ("/srv\u{a0}a(rw)", "looks like a space"),
        ("/srv a(readonly)", "not an option"),
        ("/srv 10.0.*(rw)", "expected an address"),
        ("/srv gss/krb5(rw)", "expected an address"),
        ("/srv 10.0.0.0/255.0.255.0", "gaps"),
        ("/srv a(sec=krb5,rw,sec=sys,ro)", "differ between security flavours"),
        ("/srv a(sec=none)", "sec=none"),
        ("/srv a(xprtsec=mtls)", "certificate="),
        ("/srv a(xprtsec=tls) b", "xprtsec= differs"),
        ("/srv a(refer=/x@b)", "would grow"),
        ("/srv a(anonuid=-1)", "0 to 4294967294"),
        ("/srv/\\377 a", "UTF-8"),
        ("/home a", "not in an NFS mount"),
    ] {
        let error = run(&format!("# first\n{line}\n"), FSTAB, "/").unwrap_err();
        assert!(error.starts_with("exports:2: ") && error.contains(cause), "{line}: {error}");
    }
    for (line, cause) in [
        ("filer:/a /old shows nfs ro 0 0", "\\040"),
        ("filer /a nfs ro", "HOST:/PATH"),
        ("f:/ /a nfs actimeo=x", "number"),
    ] {
        let error = run("/a *", line, "/").unwrap_err();
        assert!(error.starts_with("fstab:1: ") && error.contains(cause), "{line}: {error}");
    }
    for (exports, fstab, name) in [("# all\r/srv a\r", FSTAB, "exports"), ("/a *", "# all\rf:/ /a nfs ro\r", "fstab")] {
        let error = run(exports, fstab, "/").unwrap_err();
        assert!(error.starts_with(&format!("{name}:1: the lines end with CR")), "{error}");
    }
    let error = run("/a pub *(crossmnt)", "f:/v /a nfs4 rw\ng:/ /a/b nfs4 rw", "/").unwrap_err();
    assert!(error.contains("pub has no crossmnt, but would reach /a/b"), "{error}");
}

#[test]
fn inner_volumes_are_entered_only_if_all_clients_have_crossmnt() {
    for (clients, is_one_volume) in [("a b", true), ("a(crossmnt) b", true), ("-crossmnt a b", false)] {
        assert_eq!(settings(&format!("/srv {clients}"), FSTAB, "/").exports[0].is_one_volume, is_one_volume);
    }
}

#[test]
fn mount_options_become_a_policy_that_is_no_staler() {
    let defaults = "acregmin=3,acregmax=60,acdirmin=30,acdirmax=60,serve_stale=0";
    for (options, source, expected) in [
        ("defaults", "nfs://f", &*format!("policy=close-to-open,{defaults}")),
        ("vers=3,nocto,port=0", "nfs3://f", &format!("policy=read-mostly,{defaults}")),
        (
            "nocto,actimeo=600,nconnect=16,port=7",
            "nfs://f:7",
            "policy=read-mostly,actimeo=600,serve_stale=0,connections=16",
        ),
        (
            "nocto,cto,actimeo=9,acregmax=2,lookupcache=none",
            "nfs://f",
            "policy=close-to-open,acregmin=2,acregmax=2,acdirmin=9,acdirmax=9,lookupcache=none,serve_stale=0",
        ),
        ("nfsvers=3,nocto,noac,mountport=9", "nfs3://f", "policy=strict,serve_stale=0,mountport=9"),
        ("vers=3,actimeo=0,mountport=9,addr=10.0.0.5,noatime", "nfs3://f", "policy=strict,serve_stale=0,atime=off"),
    ] {
        let export = &settings("/a *", &format!("f:/v /a nfs {options} 0 0"), "/").exports[0];
        assert_eq!(
            (&*export.url, &*export.others.join(",")),
            (&*format!("{source}/v"), &*format!("{expected},nocrossmnt")),
            "{options}"
        );
    }
    assert_eq!(access(&settings("/a *(rw)", "f:/v /a nfs ro", "/").exports[0], "10.0.0.1", ""), "ro");
}

#[test]
fn rootdir_binds_and_an_nfs4_root_keep_the_paths_with_one_export_each() {
    let mounts = "/dev/sda1 / ext4 rw 0 0\nf:/vol /mnt/vol nfs4 rw 0 0\n/mnt/vol/tools /srv/nfs/tools none bind 0 0\n\
                  g:/ /srv/nfs/shots nfs4 rw 0 0\ntmpfs /srv/nfs/shots/tmp tmpfs rw 0 0";
    for (exports, rootdir, above, root) in [
        ("/srv/nfs *(fsid=0,crossmnt)\n/srv/nfs/shots/tmp *", "/", "/srv/nfs", Some("/srv/nfs")),
        ("/ *(fsid=root)\n/tools *\n/shots *\n/shots/tmp *", "/srv/nfs", "", None),
    ] {
        let settings = settings(exports, mounts, rootdir);
        let served: Vec<_> =
            settings.exports.iter().map(|it| (it.name.strip_prefix(above).unwrap(), &*it.url)).collect();
        assert_eq!(served, [("/shots", "nfs://g/"), ("/tools", "nfs://f/vol/tools")]);
        assert_eq!(settings.nfs4_root.as_deref(), root);
        let Imported { configuration, omissions } = run(exports, mounts, rootdir).unwrap();
        assert!(omissions.len() == 1 && configuration.contains("/shots/tmp is left out"), "{configuration}");
    }
}

#[test]
fn path_has_its_own_rules_by_rank_and_then_those_that_reach_it_from_above() {
    let exports = "/srv 10.0.0.0/8(ro,crossmnt) 11.0.0.0/8(rw)\n/srv/sub @desks(rw,crossmnt)\n\
                   /srv/other * @a(rw) 10.0.0.0/8 10.0.0.1/32(rw) 12.0.0.1/32(rw) pub(rw,no_root_squash)";
    let served =
        settings(exports, &format!("{FSTAB}\ng:/ /srv/other nfs rw\ng:/ /srv/sub/mounted nfs rw"), "/").exports;
    for (name, address, names, expected) in [
        ("/srv/sub", "10.0.0.1", "@desks", "rw"),
        ("/srv/sub", "10.0.0.1", "", "ro"),
        ("/srv/sub", "11.0.0.1", "", "rw"),
        ("/srv/sub/mounted", "10.0.0.1", "", "ro"),
        ("/srv/sub/mounted", "11.0.0.1", "", "none"),
        ("/srv/other", "10.0.0.1", "@a", "ro"),
        ("/srv/other", "12.0.0.1", "pub", "root"),
        ("/srv/other", "11.0.0.1", "@a", "rw"),
    ] {
        let export = served.iter().find(|export| export.name == name).unwrap();
        assert_eq!(access(export, address, names), expected, "{name} {address} {names}");
    }
}
