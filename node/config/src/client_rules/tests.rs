//! Client rules against examples, and against a model of exports(5).

use forebay_server::files::Squash;
use proptest::prelude::*;

use super::*;
use crate::{ExportSettings, spelling};

fn network(text: &str) -> Option<ipnet::IpNet> {
    text.parse::<Clients>().ok()?.network
}

fn export(options: &str) -> ExportSettings {
    format!("/t=nfs://filer/t,{options}").parse().unwrap()
}

/// What a client gets, such as `rw root`.
fn access(export: &ExportSettings, client: &str) -> String {
    let (address, rules) = (client.parse().unwrap(), export.rules());
    let Some(rule) = rules.iter().find(|rule| rule.deny_reason(address, &|_| None, None).is_none()) else {
        return "none".into();
    };
    let root = rule.squash == Squash::None || rule.anonymous_uid == 0;
    format!("{}{}", if rule.read_only { "ro" } else { "rw" }, if root { " root" } else { "" })
}

const CLIENTS: [&str; 4] = ["10.1.2.3", "10.1.9.9", "10.9.9.9", "192.168.0.1"];

#[test]
fn rules_mean_what_they_do_in_etc_exports() {
    for (options, expected) in [
        ("10.1.2.3(rw,no_root_squash) 10.0.0.0/8", ["rw root", "ro", "ro", "none"]),
        ("10.0.0.0/8(ro) 10.1.2.3(rw)", ["rw", "ro", "ro", "none"]),
        ("10.0.0.0/8(ro) 10.1.0.0/16(rw)", ["ro", "ro", "ro", "none"]),
        ("*(ro) 10.1.0.0/16(rw) 10.0.0.0/8(no_root_squash)", ["rw", "rw", "ro root", "ro"]),
        ("10.1.2.3(rw) *", ["rw", "ro", "ro", "ro"]),
        ("10.0.0.0/8 10.1.2.3(rw,no_root_squash)", ["rw root", "ro", "ro", "none"]),
        ("10.0.0.0/8 (rw)", ["ro", "ro", "ro", "rw"]),
        ("10.0.0.0/8(rw,ro)", ["ro", "ro", "ro", "none"]),
        ("10.0.0.0/8(all_squash,no_root_squash)", ["ro", "ro", "ro", "none"]),
        ("10.0.0.0/8(ro) 10.1.2.3/32(rw)", ["ro", "ro", "ro", "none"]),
        ("10.0.0.0/8(rw) 10.1.2.3/32(ro)", ["ro", "rw", "rw", "none"]),
        ("10.0.0.0/8,all_squash,no_root_squash", ["rw", "rw", "rw", "none"]),
        ("all_squash,10.1.2.3(rw,no_root_squash) 10.0.0.0/8", ["rw root", "ro", "ro", "none"]),
        ("all_squash,10.1.2.3,no_root_squash,rw", ["rw", "none", "none", "none"]),
        ("10.0.0.0/8(sec=krb5p) 10.1.2.3/32(rw)", ["ro", "ro", "ro", "none"]),
        ("*(rw,10.1.0.0/16,policy=strict)", ["rw", "rw", "none", "none"]),
        ("rw,10.1.2.3(rw),10.0.0.0/8", ["rw", "ro", "ro", "none"]),
    ] {
        let given = export(options);
        assert_eq!(CLIENTS.map(|client| access(&given, client)), expected, "{options}");
        assert_eq!(ExportSettings::of_record("/t", &given.to_record()).unwrap(), given, "{options} as stored");
        assert_eq!(export(&given.given.join(",")), given, "{options} as listed");
    }
}

#[test]
fn rule_that_release_0_2_has_stored_still_overrides_the_options_outside() {
    let stored =
        ExportSettings::new("/t", "nfs://filer/t", ["all_squash", "10.1.2.3", "no_root_squash", "rw"].into_iter());
    assert_eq!(access(&stored.unwrap(), CLIENTS[0]), "rw root");
}

#[test]
fn rules_that_agree_are_stored_as_networks_and_options() {
    assert_eq!(export("10.1.2.3(rw) 10.0.0.0/8(rw)").given, ["10.1.2.3", "10.0.0.0/8", "rw"]);
}

#[test]
fn rules_that_cannot_be_kept_apart_are_refused() {
    for options in
        ["10.1.2.3(rw,policy=strict) 10.0.0.0/8", "10.0.0.0/8(sec=krb5p,rw,sec=sys,ro)", "10.1.2.3(rw,anonuid=x) *"]
    {
        assert!(format!("/t=nfs://filer/t,{options}").parse::<ExportSettings>().is_err(), "{options}");
    }
}

#[test]
fn change_grants_only_what_it_states() {
    for (before, change, expected) in [
        ("10.1.2.3(rw,no_root_squash)", "10.0.0.0/8(rw)", ["rw", "rw", "rw", "none"]),
        ("10.1.2.3(all_squash,anonuid=0)", "10.0.0.0/8(rw)", ["rw", "rw", "rw", "none"]),
        ("10.1.2.3(rw,no_root_squash) 10.0.0.0/8", "ro", ["ro root", "ro", "ro", "none"]),
        ("10.1.2.3(rw,no_root_squash) 10.0.0.0/8", "root_squash", ["rw", "ro", "ro", "none"]),
        ("10.1.2.3(rw,no_root_squash) 10.0.0.0/8", "10.1.0.0/16", ["ro", "ro", "none", "none"]),
        ("10.1.2.3(rw,no_root_squash)", "10.0.0.0/8", ["ro", "ro", "ro", "none"]),
        ("10.1.0.0/16,rw,no_root_squash", "10.1.0.0/16 10.9.0.0/16", ["rw root", "rw root", "ro", "none"]),
        ("10.1.2.3,rw,no_root_squash", "10.0.0.0/8 10.1.2.3", ["rw root", "ro", "ro", "none"]),
        ("rw,no_root_squash", "10.1.0.0/16", ["rw root", "rw root", "none", "none"]),
        ("192.168.0.1", "10.0.0.0/8", ["rw", "rw", "rw", "none"]),
        ("192.168.0.1(ro)", "10.0.0.0/8,rw", ["rw", "rw", "rw", "none"]),
        ("10.1.2.3(rw) 10.0.0.0/8", "policy=strict", ["rw", "ro", "ro", "none"]),
    ] {
        let options = changed_options(&export(before).given, &spelling::options([change].into_iter()).unwrap());
        let after = ExportSettings::new("/t", "nfs://filer/t", options.iter().map(String::as_str)).unwrap();
        assert_eq!(CLIENTS.map(|client| access(&after, client)), expected, "{before}, then {change}");
    }
}

#[test]
fn restriction_never_widens_flavours_certificates_or_mappings() {
    for (own, limit, expected) in [
        ("sec=krb5p", "rw", "none"),
        ("10.1.2.3(rw,sec=krb5p) 10.0.0.0/8(rw)", "rw", "none"),
        ("certificate=a.example", "certificate=b.example", "none"),
        ("root_squash", "all_squash,anonuid=0", "rw"),
        ("all_squash,anonuid=0", "root_squash", "rw"),
        ("all_squash,anonuid=0", "all_squash,anonuid=0", "rw root"),
    ] {
        let both = export(&export(own).options_within(&export(limit)).join(","));
        assert_eq!(access(&both, CLIENTS[0]), expected, "{own} inside {limit}");
    }
}

#[test]
fn restriction_grants_what_both_sides_grant() {
    let all = [
        "rw",
        "ro,no_root_squash",
        "192.168.0.0/16,no_root_squash",
        "10.1.2.3(rw,no_root_squash) 10.0.0.0/8",
        "10.1.0.0/16(rw) *(no_root_squash)",
    ];
    for (own, limit) in all.iter().flat_map(|own| all.map(|limit| (export(own), export(limit)))) {
        let options = own.options_within(&limit);
        let both = ExportSettings::new("/t", "nfs://filer/t", options.iter().map(String::as_str)).unwrap();
        for client in CLIENTS {
            let (one, other) = (access(&own, client), access(&limit, client));
            let has = |word| one.contains(word) && other.contains(word);
            let granted = format!("{}{}", if has("rw") { "rw" } else { "ro" }, if has("root") { " root" } else { "" });
            let expected = if one == "none" || other == "none" { "none" } else { &granted };
            assert_eq!(access(&both, client), expected, "{client} with {:?} within {:?}", own.given, limit.given);
        }
    }
}

#[test]
fn secure_and_insecure_are_stored() {
    for (options, stored) in [
        ("insecure,ro", "insecure,ro"),
        ("secure,ro", "secure,ro"),
        ("10.0.0.0/8(rw,insecure)", "10.0.0.0/8,insecure,rw"),
        ("secure,10.1.2.3(insecure) 10.0.0.0/8", "10.1.2.3/32(insecure,ro),10.0.0.0/8(ro,secure)"),
    ] {
        assert_eq!(export(options).given.join(","), stored, "{options}");
    }
}

#[test]
fn rules_that_are_probably_not_meant_are_reported() {
    for (options, doubt) in [
        ("10.0.0.0/8 (rw)", Some("remove the space")),
        ("10.0.0.0/8(rw) 10.5.0.0/16(ro)", Some("10.5.0.0/16 never applies")),
        ("*(rw) *(ro)", Some("* never applies")),
        ("10.0.0.0/8(ro) 10.1.2.3/32(rw)", Some("write only the address")),
        ("10.0.0.0/8(rw,ro)", Some("`ro` contradicts `rw`")),
        ("rw,10.0.0.0/8(sync)", Some("has no effect")),
        ("*(ro) 10.5.0.0/16(ro) 10.0.0.0/8(rw) 10.1.2.3(rw)", None),
        ("10.0.0.0/8,10.5.0.0/16,rw", None),
    ] {
        let doubts: Vec<_> = export(options).cautions().collect();
        assert_eq!(doubts.len(), usize::from(doubt.is_some()), "{options}: {doubts:?}");
        assert!(doubt.is_none_or(|doubt| doubts[0].contains(doubt)), "{options}: {doubts:?}");
    }
}

#[test]
fn edit_of_a_file_keeps_what_commands_have_changed() {
    for (cluster, from, to, merged) in [
        ("rw,policy=strict", "rw", "ro", Some("policy=strict,*,ro")),
        ("ro,policy=strict", "rw", "ro", None),
        ("10.0.0.1,secure", "10.0.0.1,10.0.0.2", "10.0.0.1,10.0.0.2,10.0.0.3", Some("10.0.0.1,10.0.0.3,secure")),
        ("10.0.0.3,10.0.0.1,secure", "10.0.0.1", "10.0.0.1,10.0.0.3", None),
        ("10.0.0.1,10.0.0.2,secure", "10.0.0.1,rw", "10.0.0.1,ro", Some("10.0.0.1,10.0.0.2,ro,secure")),
        ("ro,slots=4", "rw,slots=4", "rw", Some("*,ro")),
        ("ro", "10.0.0.1,10.0.0.2", "10.0.0.2,rw,10.0.0.1", None),
    ] {
        let options = export(cluster).options_with_edit(&export(from), &export(to));
        assert_eq!(options.map(|it| it.join(",")).as_deref(), merged, "{cluster}: {from} to {to}");
    }
}

/// A rule as it is typed: the client, and its options.
type Typed = (&'static str, Vec<&'static str>);

/// What exports(5) grants, with `insecure` as the default.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Rights {
    writes: bool,
    keeps_root: bool,
    keeps_users: bool,
    any_port: bool,
}

impl Rights {
    const DEFAULT: Self = Self { writes: false, keeps_root: false, keeps_users: true, any_port: true };

    fn with(mut self, options: &[&str]) -> Self {
        for option in options {
            match *option {
                "rw" | "ro" => self.writes = *option == "rw",
                "root_squash" | "no_root_squash" => self.keeps_root = *option == "no_root_squash",
                "secure" | "insecure" => self.any_port = *option == "insecure",
                _ => self.keeps_users = false,
            }
        }
        Self { keeps_root: self.keeps_root && self.keeps_users, ..self }
    }

    fn of_model(rules: &[Typed], client: &str) -> Option<Self> {
        let address: std::net::IpAddr = client.parse().unwrap();
        let matching = rules.iter().filter(|(it, _)| *it == "*" || network(it).unwrap().contains(&address));
        let (_, options) = matching.min_by_key(|(it, _)| (*it == "*", it.contains('/')))?;
        Some(Self::DEFAULT.with(options))
    }

    fn of(export: &ExportSettings, client: &str) -> Option<Self> {
        let rules = export.rules();
        let rule = rules.iter().find(|rule| rule.deny_reason(client.parse().unwrap(), &|_| None, None).is_none())?;
        let (keeps_root, keeps_users) = (rule.squash == Squash::None, rule.squash != Squash::All);
        Some(Self { writes: !rule.read_only, keeps_root, keeps_users, any_port: !rule.is_secure })
    }
}

fn any_options() -> impl Strategy<Value = Vec<&'static str>> {
    let all = vec!["rw", "ro", "root_squash", "no_root_squash", "all_squash", "secure", "insecure"];
    prop::collection::vec(prop::sample::select(all), 0..4)
}

const NETWORKS: [&str; 6] = ["10.1.2.3", "10.9.9.9", "10.1.0.0/16", "10.0.0.0/8", "0.0.0.0/0", "*"];

fn any_rules() -> impl Strategy<Value = Vec<Typed>> {
    prop::collection::vec((prop::sample::select(&NETWORKS[..]), any_options()), 1..4)
}

fn line(rules: &[Typed]) -> String {
    rules.iter().map(|(client, options)| format!("{client}({})", options.join(","))).collect::<Vec<_>>().join(" ")
}

fn changed(before: &ExportSettings, change: &str) -> ExportSettings {
    let options = changed_options(&before.given, &spelling::options([change].into_iter()).unwrap());
    ExportSettings::new("/t", "nfs://filer/t", options.iter().map(String::as_str)).unwrap()
}

/// In the order of their ranks.
const KINDS: [&[&str]; 5] =
    [&["10.1.2.3", "pub"], &["10.1.0.0/16", "10.0.0.0/8"], &["*.a", "r*"], &["@a", "@b"], &["*"]];

fn any_named_rules() -> impl Strategy<Value = Vec<Typed>> {
    prop::collection::vec((prop::sample::select(KINDS.concat()), any_options()), 1..5)
}

#[test]
fn host_gets_no_more_within_another_export_than_its_network_had() {
    let options = export("10.9.0.0/16(ro) *(rw)").options_within(&export("10.0.0.0/8(rw) pub(rw)"));
    let both = ExportSettings::new("/t", "nfs://filer/t", options.iter().map(String::as_str)).unwrap();
    for (client, is_read_only) in [("10.9.0.1", true), ("10.8.0.1", false), ("11.0.0.1", false)] {
        let admits = |rule: &ExportOptions| rule.admits(client.parse().unwrap(), &|_| Some(true)) == Some(true);
        assert_eq!(both.rules().into_iter().find(admits).unwrap().read_only, is_read_only, "{client}: {options:?}");
    }
}

proptest! {
    #[test]
    fn names_have_the_ranks_of_the_model_also_within_another_export(
        own in any_named_rules(),
        limit in any_named_rules(),
        names in prop::sample::subsequence(vec!["pub", "*.a", "r*", "@a", "@b"], 0..=5),
    ) {
        let answers = |name: &Name| Some(names.contains(&name.to_string().as_str()));
        let stored = |export: ExportSettings| ExportSettings::of_record("/t", &export.to_record()).unwrap();
        let (inner, outer) = (stored(export(&line(&own))), export(&line(&limit)));
        let both = ExportSettings::new("/t", "nfs://filer/t", inner.options_within(&outer).iter().map(String::as_str));
        let both = stored(both.unwrap());
        for client in CLIENTS.map(|client| client.parse().unwrap()) {
            let writes = |export: &ExportSettings| {
                export.rules().iter().find(|rule| rule.admits(client, &answers) == Some(true)).map(|it| !it.read_only)
            };
            let model = |rules: &[Typed]| {
                let has = |it: &str| it.parse::<Clients>().unwrap().include(client, &answers) == Some(true);
                let rank = |it: &str| KINDS.iter().position(|kind| kind.contains(&it));
                let (_, options) = rules.iter().filter(|(it, _)| has(it)).min_by_key(|(it, _)| rank(it))?;
                Some(Rights::DEFAULT.with(options).writes)
            };
            prop_assert_eq!(writes(&inner), model(&own), "{}", client);
            prop_assert_eq!(writes(&both), model(&own).zip(model(&limit)).map(|(one, other)| one && other), "{}", client);
        }
    }

    #[test]
    fn rules_grant_what_the_model_does_also_after_storage(rules in any_rules()) {
        let given = export(&line(&rules));
        let stored = ExportSettings::of_record("/t", &given.to_record()).unwrap();
        prop_assert_eq!(&stored, &given);
        for client in CLIENTS {
            let expected = Rights::of_model(&rules, client);
            prop_assert_eq!([Rights::of(&given, client), Rights::of(&stored, client)], [expected; 2], "{}", client);
        }
    }

    #[test]
    fn new_rules_grant_what_the_model_does_and_keep_only_the_port_rule(before in any_rules(), rules in any_rules()) {
        let before = export(&line(&before));
        let after = changed(&before, &line(&rules));
        let kept = before.clients.is_any_secure().then_some("secure");
        let rules: Vec<Typed> = rules.into_iter().map(|(client, it)| (client, kept.into_iter().chain(it).collect())).collect();
        for client in CLIENTS {
            prop_assert_eq!(Rights::of(&after, client), Rights::of_model(&rules, client), "{}", client);
        }
    }

    #[test]
    fn new_clients_need_a_reserved_port_only_if_earlier_ones_did(
        rules in any_rules(),
        network in prop::sample::select(&NETWORKS[..]),
    ) {
        let stored = export(&line(&rules)).former_access();
        let before = ExportSettings::new("/t", "nfs://filer/t", stored.iter().map(String::as_str)).unwrap();
        for change in [format!("{network}(rw)"), format!("{network},rw")] {
            let after = changed(&before, &change).with_defaults().unwrap();
            prop_assert_eq!(after.clients.is_any_secure(), before.clients.is_any_secure(), "{}", change);
        }
    }

    #[test]
    fn new_networks_get_no_right_of_another_client(
        rules in any_rules(),
        networks in prop::sample::subsequence(&NETWORKS[..5], 1..4).prop_shuffle(),
    ) {
        let after = changed(&export(&line(&rules)), &networks.join(" "));
        for client in CLIENTS {
            let is_named = networks.iter().any(|it| network(it).unwrap().contains(&network(client).unwrap()));
            let (had, has) = (Rights::of_model(&rules, client).unwrap_or(Rights::DEFAULT), Rights::of(&after, client));
            prop_assert_eq!(has.is_some(), is_named);
            let is_within = |has: Rights| has.writes <= had.writes && has.keeps_root <= had.keeps_root && has.keeps_users <= had.keeps_users && has.any_port <= had.any_port;
            prop_assert!(has.is_none_or(is_within), "{} had {:?} and has {:?}", client, had, has);
        }
    }

    #[test]
    fn option_without_a_network_changes_that_alone_for_every_client(
        rules in any_rules(),
        option in prop::sample::select(&["rw", "ro", "secure", "insecure", "all_squash"][..]),
    ) {
        let after = changed(&export(&line(&rules)), option);
        for client in CLIENTS {
            prop_assert_eq!(Rights::of(&after, client), Rights::of_model(&rules, client).map(|it| it.with(&[option])));
        }
    }
}
