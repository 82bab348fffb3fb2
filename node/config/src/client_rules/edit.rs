//! Changes of client rules: by `forebay export set`, by an edit of a file, and by the limits of an enclosing export.

use forebay_server::files::{Squash, clients::Clients, security::Security};
use ipnet::IpNet;

use super::{
    ClientRules, Notation, Rule,
    access::{Access, common_flavors},
};

/// The network of a list that admits no client, since an empty list admits all.
const NOBODY: IpNet = IpNet::V4(ipnet::Ipv4Net::new_assert(std::net::Ipv4Addr::UNSPECIFIED, 32));

/// The setting that an option gives a value.
pub(crate) fn setting(option: &str) -> &str {
    option.split_once('=').map_or(option, |(key, _)| key)
}

/// Merges new options into an export's. Each replaces those for the same setting, also in the rules. A client network
/// replaces all earlier ones, and gets no right that was stated for other clients, except `insecure` if all had it.
pub fn changed_options(before: &[String], given: &[String]) -> Vec<String> {
    let (Ok(old), Ok(new)) = (Notation::parse(before), Notation::parse(given)) else {
        // The caller gets the error when it parses the result.
        return [before, given].concat();
    };
    let is_kept = |option: &&String| !new.others.iter().any(|it| setting(it) == setting(option));
    // New options go last, so that they override overlapping ones, as `actimeo=` does `acregmin=`.
    let others = old.others.iter().filter(is_kept).chain(&new.others).cloned().collect();
    old.rules().changed(&new).stored_as_typed(others, &[before, given].concat())
}

impl ClientRules {
    fn changed(&self, new: &Notation) -> Self {
        if new.has_rules() {
            return new.rules_with(&new.outside.or(&self.precautions()));
        }
        let stated = |clients, access: &Access| Rule { clients, access: new.outside.or(access) };
        if new.networks().next().is_none() {
            return Self(self.0.iter().map(|rule| stated(rule.clients.clone(), &rule.access)).collect());
        }
        let mut rules =
            Self(new.networks().map(|network| stated(network.clone(), &self.inherited_by(&network))).collect());
        if !rules.is_uniform() {
            // Bare networks have no order, so one that keeps its access must not hide behind a new one.
            rules.0.sort_by_key(|rule| {
                (rule.clients.rank(), std::cmp::Reverse(rule.clients.network.map(|it| it.prefix_len())))
            });
        }
        rules
    }

    /// These rules with the networks and the options that differ between `from` and `to` as in `to`.
    pub(crate) fn with_edit(&self, from: &Self, to: &Self) -> Self {
        if from.is_equivalent(to) {
            return self.clone();
        }
        let find = |rules: &Self, clients: &Clients| {
            rules.0.iter().find(|rule| rule.clients == *clients).map(|it| it.access.clone())
        };
        let edited = |network: &Clients| {
            let [own, before, after] =
                [self, from, to].map(|rules| find(rules, network).unwrap_or_else(|| rules.common()));
            let access = own.with_edit(&before, &after);
            let is_new = find(self, network).is_none();
            Rule {
                clients: network.clone(),
                access: if is_new { access.within(&after).unwrap_or(after) } else { access },
            }
        };
        let is_in = |rules: &Self, network: &Clients| find(rules, network).is_some();
        let wanted = to.0.iter().map(|rule| &rule.clients).filter(|it| is_in(self, it) || !is_in(from, it));
        // A network that a command has added goes before those that would hide it.
        let added = self.0.iter().map(|rule| &rule.clients).filter(|it| !is_in(from, it) && !is_in(to, it));
        let (inner, outer): (Vec<_>, Vec<_>) = added.partition(|it| to.0.iter().any(|rule| rule.clients.contains(it)));
        let rules = Self(inner.into_iter().chain(wanted).chain(outer).map(edited).collect());
        match rules.0.is_empty() {
            true => Self::of_nobody(),
            false if rules.is_uniform() => rules,
            false => rules.in_order(),
        }
    }

    /// The options that say how clients must connect and write, each as strict as for any client.
    fn precautions(&self) -> Access {
        let flavors = self.0.iter().map(|rule| rule.access.security.clone().unwrap_or_default());
        let strictest = flavors
            .reduce(|one, other| common_flavors(&one, &other).unwrap_or(if one.accepts_sys() { other } else { one }));
        Access {
            is_sync: self.common().is_sync,
            security: strictest.filter(|_| self.0.iter().any(|rule| rule.access.security.is_some())),
            is_secure: self.0.iter().filter_map(|rule| rule.access.is_secure).max(),
            ..Access::default()
        }
    }

    /// The access of a bare network that replaces these rules.
    fn inherited_by(&self, network: &Clients) -> Access {
        if self.is_uniform() && self.0.iter().any(|rule| rule.clients.contains(network)) {
            return self.common();
        }
        // An export that says neither `ro` nor `rw` stays writable: that is its default, and no client's right.
        let is_stated = self.0.iter().any(|rule| rule.access.is_writable.is_some());
        let squash = self.0.iter().find_map(|rule| rule.access.squash.filter(|squash| *squash == Squash::All));
        Access { is_writable: is_stated.then_some(false), squash, ..self.precautions() }
    }

    /// Grants each client only what `limit` grants it too.
    pub(crate) fn within(&self, limit: &Self) -> Self {
        let (mut rules, mut refused) = (Vec::new(), Vec::new());
        for (own, limit) in self.0.iter().flat_map(|own| limit.0.iter().map(move |limit| (own, limit))) {
            let Some(clients) = own.clients.intersection(&limit.clients) else { continue };
            match own.access.within(&limit.access) {
                None => refused.push(clients),
                // No rule can leave a client out, so a later one that includes a refused client is left out whole.
                Some(_) if refused.iter().any(|other| clients.intersection(other).is_some()) => {}
                Some(access) => rules.push(Rule { clients, access }),
            }
        }
        if rules.is_empty() { Self::of_nobody() } else { Self(rules).in_order() }
    }

    /// Admits these clients, and restricts nothing else.
    pub(crate) fn admitting(list: &[Clients]) -> Self {
        let access = Access { squash: Some(Squash::None), security: Some(Security::any()), ..Access::default() };
        Self(list.iter().map(|clients| Rule { clients: clients.clone(), access: access.clone() }).collect())
    }

    pub(crate) fn of_nobody() -> Self {
        Self(vec![Rule { clients: NOBODY.into(), access: Access { is_writable: Some(false), ..Access::default() } }])
    }
}
