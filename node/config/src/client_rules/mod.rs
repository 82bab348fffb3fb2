//! The access of each client to an export, with the meaning of exports(5).
//!
//! A rule is stored as one option, such as `10.0.0.0/8(ro,root_squash)`. If all rules of an export agree, they are stored
//! as plain options instead.

mod access;
mod edit;
mod notation;
#[cfg(test)]
mod tests;

use forebay_server::files::{
    ExportOptions,
    clients::{Clients, Name, Rank},
};

use self::access::Access;
pub use self::edit::changed_options;
pub(crate) use self::{edit::setting, notation::Notation};

#[derive(Clone, Debug, PartialEq, Eq)]
struct Rule {
    clients: Clients,
    access: Access,
}

/// The first rule that includes a client applies to it. A client without a rule is not admitted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientRules(Vec<Rule>);

impl Default for ClientRules {
    fn default() -> Self {
        Self(vec![Rule { clients: Clients::ALL, access: Access::default() }])
    }
}

/// The clients that an option names. Unless it follows `clients=`, a single word is an option, and a name that begins with one
/// lacks a comma.
pub(crate) fn bare_clients(option: &str) -> Option<Clients> {
    let text = option.strip_prefix("clients=").or(Some(option).filter(|it| !is_word(it)))?;
    text.parse().ok()
}

fn is_word(text: &str) -> bool {
    let is_option = |label| Access::default().apply(label) == Ok(true);
    !text.contains(['.', ':', '@', '*', '?', '[', '&']) || text.split('.').next().is_some_and(is_option)
}

pub(crate) fn name(clients: &Clients) -> String {
    clients.address().map_or_else(|| clients.to_string(), |address| address.to_string())
}

/// The option for [`bare_clients`].
fn bare(clients: &Clients) -> String {
    let name = name(clients);
    if is_word(&name) { format!("clients={name}") } else { name }
}

/// The place and the clients of a rule that makes a list apply in its order, if its ranks would give a client another rule.
/// It has several conditions, and the access of the rule that it precedes.
pub(crate) fn tie(list: &[&Clients]) -> Option<(usize, Clients)> {
    let ranks: Vec<_> = list.iter().map(|clients| clients.rank()).collect::<Option<_>>()?;
    let pairs = (0..list.len()).flat_map(|index| (index + 1..list.len()).map(move |later| (index, later)));
    let mut inverted = pairs.filter(|(index, later)| ranks[*later] < ranks[*index]);
    inverted.find_map(|(index, later)| {
        Some((index, list[index].intersection(list[later]).filter(|it| it.rank().is_none())?))
    })
}

impl ClientRules {
    /// The rules in an export's options.
    ///
    /// # Errors
    /// An option of a client is invalid.
    pub fn parse(options: &[String]) -> Result<Self, String> {
        Notation::parse(options).map(|notation| notation.rules())
    }

    /// What is valid in these options, but probably not meant.
    pub fn doubts(options: &[String]) -> Vec<String> {
        Notation::parse(options).map(|it| [it.contradictions, it.doubts].concat()).unwrap_or_default()
    }

    /// Fails if these options name some clients, and admit all.
    pub fn check_widenings(options: &[String]) -> Result<(), String> {
        Notation::parse(options)?.widenings.pop().map_or(Ok(()), Err)
    }

    /// A line for each rule: the clients, and what they may do.
    pub fn describe(&self) -> Vec<(String, String)> {
        self.0.iter().map(|rule| (name(&rule.clients), rule.access.to_string())).collect()
    }

    /// Whether all admitted clients have the same access.
    pub fn is_uniform(&self) -> bool {
        self.0.windows(2).all(|pair| pair[0].access.complete() == pair[1].access.complete())
    }

    pub(crate) fn is_any_secure(&self) -> bool {
        self.0.iter().any(|rule| rule.access.is_secure())
    }

    /// Whether each rule says `ro` or `rw`.
    pub(crate) fn states_writability(&self) -> bool {
        self.0.iter().all(|rule| rule.access.is_writable.is_some())
    }

    /// These rules, with these values where they state none.
    pub(crate) fn or(&self, is_writable: bool, is_secure: bool) -> Self {
        let fallback = Access { is_writable: Some(is_writable), is_secure: Some(is_secure), ..Access::default() };
        Self(
            self.0
                .iter()
                .map(|rule| Rule { clients: rule.clients.clone(), access: rule.access.or(&fallback) })
                .collect(),
        )
    }

    /// Whether some client of a list may be admitted.
    pub fn admits_any(&self, list: &[Clients]) -> bool {
        self.within(&Self::admitting(list)) != Self::of_nobody()
    }

    /// The host names, wildcards and netgroups in the rules.
    pub fn names(&self) -> impl Iterator<Item = &Name> {
        self.0.iter().flat_map(|rule| rule.clients.names())
    }

    /// As [`ClientRules::stored_with`]. Plain options keep the order in which they were `typed`.
    pub(crate) fn stored_as_typed(&self, others: Vec<String>, typed: &[String]) -> Vec<String> {
        let mut options = self.stored_with(others);
        if self.is_uniform() {
            options.sort_by_key(|option| typed.iter().rposition(|it| it == option).unwrap_or(usize::MAX));
        }
        options
    }

    /// The clients of all rules. `None` if that is everyone.
    fn restriction(&self) -> Option<Vec<Clients>> {
        self.0.iter().map(|rule| Some(&rule.clients).filter(|it| !it.is_all()).cloned()).collect()
    }

    fn common(&self) -> Access {
        self.0.iter().map(|rule| rule.access.clone()).reduce(|one, other| one.common(&other)).unwrap_or_default()
    }

    pub(crate) fn is_equivalent(&self, other: &Self) -> bool {
        let complete = |rules: &Self| {
            let mut all: Vec<_> = rules.0.iter().map(|rule| (rule.clients.clone(), rule.access.complete())).collect();
            if rules.is_uniform() {
                all.sort_by(|one, other| one.0.cmp(&other.0));
            }
            all
        };
        complete(self) == complete(other)
    }

    /// Drops the rules that never apply, and puts the others in the order of exports(5), which changes no client's rule.
    fn in_order(self) -> Self {
        let applies =
            |(index, rule): &(usize, &Rule)| !self.0[..*index].iter().any(|it| it.clients.contains(&rule.clients));
        let mut rules: Vec<_> = self.0.iter().enumerate().filter(applies).map(|(_, rule)| rule.clone()).collect();
        if self.names().next().is_none() {
            rules.sort_by_key(|rule| rule.clients.rank() != Some(Rank::Host));
        }
        Self(rules)
    }

    /// The options of the export as a whole. It admits all the rules' clients, and is writable if it is so for one.
    pub(crate) fn onto(&self, options: ExportOptions) -> ExportOptions {
        let clients = self.restriction().unwrap_or_default();
        ExportOptions { clients, is_secure: self.is_any_secure(), ..self.common().onto(options) }
    }

    /// `options` for the clients of each rule.
    pub(crate) fn each_onto(&self, options: &ExportOptions) -> impl Iterator<Item = ExportOptions> {
        self.0.iter().map(|Rule { clients, access }| {
            let clients = Some(clients).filter(|it| !it.is_all()).cloned().into_iter().collect();
            let own = ExportOptions { clients, ..options.clone() };
            ExportOptions { is_secure: access.is_secure(), ..access.onto(own) }
        })
    }

    /// The options that state these rules, after `options`.
    pub(crate) fn stored_with(&self, mut options: Vec<String>) -> Vec<String> {
        if self.is_uniform() {
            options.extend(self.restriction().unwrap_or_else(|| vec![Clients::ALL]).iter().map(bare));
            options.extend(self.common().options());
            return options;
        }
        // Beside names, a prefix length would lower an address's rank.
        let spell = if self.names().next().is_some() { name } else { Clients::to_string };
        let mut rules = self.0.clone();
        if let Some((index, clients)) = tie(&Vec::from_iter(self.0.iter().map(|rule| &rule.clients))) {
            rules.insert(index, Rule { clients, access: self.0[index].access.clone() });
        }
        options.extend(rules.iter().map(|Rule { clients, access }| {
            let access = Access { is_writable: Some(access.is_writable != Some(false)), ..access.clone() };
            format!("{}({})", spell(clients), access.options().join(","))
        }));
        options
    }
}
