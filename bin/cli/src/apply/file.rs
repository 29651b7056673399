//! Parses the file of `trunkline apply`, and makes every check that needs no cluster.

use std::collections::{BTreeMap, BTreeSet};

use toml::Spanned;
use toml::de::{DeTable, DeValue};
use trunkline_api::admin_v1::{PrefixQuota, PrincipalQuota};
use trunkline_api::v1::{SubscriptionOptions, TopicOptions};
use trunkline_api::{check, share_groups};
use trunkline_json::shorten;
use trunkline_position::filter::Filter;
use trunkline_types::access::{
    AccessPolicy, Grant, Grantee, PROBE_TOPIC_PREFIX, Permission, PrincipalName, TopicPrefix,
};
use trunkline_types::{BACKUP_STATUS_TOPIC, ConsumerName, TopicName};

use super::secrets::HIDDEN;
use super::source::{Entry, Item, Mistake, Source};
use super::values;
use crate::names::most_similar;

/// The names of a topic and of a consumer.
pub(super) type SubscriptionName = (String, String);

/// The state that a file describes. A list that is `None` is missing, so `apply` leaves that kind of resource alone.
#[derive(Debug, Default)]
pub(super) struct File {
    pub(super) scope: Scope,
    pub(super) topics: Option<BTreeMap<String, Entry<TopicOptions>>>,
    pub(super) subscriptions: BTreeMap<SubscriptionName, Entry<SubscriptionOptions>>,
    pub(super) grants: Option<Grants>,
    pub(super) quotas: Option<Quotas>,
}

/// The list `grants`.
#[derive(Debug)]
pub(super) struct Grants {
    /// The line at which the list starts.
    pub(super) line: usize,
    /// The line of each grant.
    pub(super) entries: BTreeMap<(Grantee, Grant), usize>,
}

/// The list `quotas`.
#[derive(Debug, Default)]
pub(super) struct Quotas {
    /// The line at which the list starts.
    pub(super) line: usize,
    pub(super) prefixes: BTreeMap<TopicPrefix, Entry<PrefixQuota>>,
    /// The default quota has an empty name.
    pub(super) principals: BTreeMap<String, Entry<PrincipalQuota>>,
}

/// The resources that a file manages: those whose names start with its prefix.
#[derive(Clone, Debug, Default)]
pub(super) struct Scope(Option<TopicName>);

impl Scope {
    pub(super) fn new(prefix: Option<TopicName>) -> Self {
        Self(prefix)
    }

    /// Returns the prefix, which is empty for the whole cluster.
    pub(super) fn prefix(&self) -> &str {
        self.0.as_ref().map_or("", TopicName::as_str)
    }

    /// Returns whether the scope has the grants and the quota on `prefix`. Those that belong to no name have an empty one.
    pub(super) fn has_prefix(&self, prefix: &str) -> bool {
        prefix.starts_with(self.prefix())
    }

    pub(super) fn has_topic(&self, topic: &str) -> bool {
        self.has_prefix(topic) && !is_system_topic(topic)
    }

    pub(super) fn has_subscription(&self, (topic, consumer): &SubscriptionName) -> bool {
        self.has_topic(topic) && share_groups::group_name(consumer).is_none()
    }
}

fn is_system_topic(topic: &str) -> bool {
    topic.starts_with(PROBE_TOPIC_PREFIX) || topic == BACKUP_STATUS_TOPIC
}

impl File {
    /// Returns the first mistake that is found. It never quotes a line, which may have a secret.
    pub(super) fn parse(text: &str) -> Result<Self, Mistake> {
        let source = Source::new(text);
        let table = DeTable::parse(text).map_err(|error| {
            let span = error.span().unwrap_or(0..0);
            let line = source.lines.line_at(span.start);
            let hint = match text.get(span).filter(|_| error.message() == "duplicate key") {
                // A dump has such lists, and TOML allows no further entries after them.
                Some(key @ ("topics" | "grants" | "quotas")) => {
                    format!(" {key:?}; write either {key} = [...] or [[{key}]], but not both")
                }
                Some(key) => format!(" {:?}", shorten(key.trim_matches(['"', '\'']))),
                None => String::new(),
            };
            Mistake::new(line, format!("invalid TOML: {}{hint}", error.message()))
        })?;
        let root = Spanned::new(table.span(), DeValue::Table(table.into_inner()));
        source.check_keys(&root, &["prefix", "topics", "subscriptions", "grants", "quotas"])?;
        let parser = Parser { source: &source, scope: Scope(source.optional(&root, "prefix")?) };
        let list = |key: &str| root.get_ref().get(key).map(|item| parser.list(item, key)).transpose();
        let (topics, subscriptions) = (list("topics")?, list("subscriptions")?);
        let (grants, quotas) = (list("grants")?, list("quotas")?);
        if topics.or(subscriptions).or(grants).or(quotas).is_none() {
            return Err(Mistake::new(1, "the file has no topics, subscriptions, grants or quotas"));
        }
        Ok(Self {
            topics: topics.map(|(_, items)| parser.topics(items)).transpose()?,
            subscriptions: parser.subscriptions(subscriptions.unwrap_or_default().1)?,
            grants: grants.map(|(line, items)| parser.grants(line, items)).transpose()?,
            quotas: quotas.map(|(line, items)| parser.quotas(line, items)).transpose()?,
            scope: parser.scope.clone(),
        })
    }

    /// Returns whether applying the file needs the client endpoints.
    pub(super) fn has_topics(&self) -> bool {
        self.topics.is_some() || !self.subscriptions.is_empty()
    }

    /// Returns whether applying the file needs the admin addresses.
    pub(super) fn has_policy(&self) -> bool {
        self.grants.is_some() || self.quotas.is_some()
    }

    /// Returns the topics that grants name exactly, each with the line of its entry.
    pub(super) fn granted_topics(&self) -> BTreeSet<(usize, &str)> {
        let all = self.grants.iter().flat_map(|grants| &grants.entries);
        all.filter(|((_, grant), _)| grant.exact && grant.permission.resource() == "topic")
            .map(|((_, grant), line)| (*line, grant.prefix.as_str()))
            .collect()
    }

    /// Returns the prefix that the file may have lost: the common start of its names, up to its last separator if it has one.
    /// It is empty if the file has no entries. Returns `None` if the file has a prefix, or if none would fit its entries.
    pub(super) fn missing_prefix(&self) -> Option<&str> {
        let mut names: Vec<&str> = self.subscriptions.keys().map(|(topic, _)| topic.as_str()).collect();
        names.extend(self.topics.iter().flatten().map(|(name, _)| name.as_str()));
        if let Some(grants) = &self.grants {
            names.extend(grants.entries.keys().map(|(_, grant)| grant.prefix.as_str()));
        }
        if let Some(quotas) = &self.quotas {
            names.extend(quotas.prefixes.keys().map(TopicPrefix::as_str));
            names.extend(quotas.principals.keys().map(|_| ""));
        }
        let mut common = names.first().copied().unwrap_or_default();
        for name in &names {
            while !name.starts_with(common) {
                common = &common[..common.floor_char_boundary(common.len() - 1)];
            }
        }
        if self.scope.0.is_some() || (common.is_empty() && !names.is_empty()) {
            return None;
        }
        Some(common.rfind(['.', '-', '_']).map_or(common, |separator| &common[..=separator]))
    }

    /// Returns whether the list `topics` has `name`.
    pub(super) fn lists_topic(&self, name: &str) -> bool {
        self.topics.as_ref().is_some_and(|topics| topics.contains_key(name))
    }
}

struct Parser<'a> {
    source: &'a Source,
    scope: Scope,
}

impl Parser<'_> {
    /// Returns the line and the entries of a list.
    fn list<'a, 'i>(&self, item: &'a Item<'i>, key: &str) -> Result<(usize, &'a [Item<'i>]), Mistake> {
        let items = self.source.array(item, key).map_err(|mistake| {
            Mistake::new(mistake.line, format!("{key} must be a list; start each entry with [[{key}]]"))
        })?;
        Ok((self.source.line(item), items))
    }

    /// Checks that the scope has `prefix`. `subject` names the entry.
    fn check_scope(&self, item: &Item<'_>, prefix: &str, subject: &str) -> Result<(), Mistake> {
        if self.scope.has_prefix(prefix) {
            return Ok(());
        }
        Err(self
            .source
            .mistake(item, format!("{subject} is outside the file's prefix {:?}", self.scope.prefix())))
    }

    fn topic_name(&self, item: &Item<'_>, key: &str) -> Result<String, Mistake> {
        let name = String::from(self.source.required::<TopicName>(item, key)?);
        let place = item.get_ref().get(key).unwrap_or(item);
        self.check_scope(place, &name, &format!("topic {name}"))?;
        check::new_topic_name(&name).map_err(|error| self.source.mistake(place, error.message()))?;
        if is_system_topic(&name) {
            return Err(self.source.mistake(place, format!("topic {name} belongs to Trunkline itself")));
        }
        Ok(name)
    }

    fn topics(&self, items: &[Item<'_>]) -> Result<BTreeMap<String, Entry<TopicOptions>>, Mistake> {
        let mut topics = BTreeMap::new();
        for item in items {
            let entry = values::read::<TopicOptions>(self.source, item, &["name"])?;
            let name = self.topic_name(item, "name")?;
            check::topic_options(&entry.value).map_err(|error| entry.rejected(error.message()))?;
            insert_once(&mut topics, name.clone(), entry, &format!("topic {name}"))?;
        }
        Ok(topics)
    }

    fn subscriptions(
        &self,
        items: &[Item<'_>],
    ) -> Result<BTreeMap<SubscriptionName, Entry<SubscriptionOptions>>, Mistake> {
        let mut subscriptions = BTreeMap::new();
        for item in items {
            let entry = values::read::<SubscriptionOptions>(self.source, item, &["topic", "consumer"])?;
            let topic = self.topic_name(item, "topic")?;
            let consumer = String::from(self.source.required::<ConsumerName>(item, "consumer")?);
            if share_groups::group_name(&consumer).is_some() {
                let problem = format!("consumer {consumer} is a share group, which Kafka's clients manage");
                return Err(Mistake::new(entry.line, problem));
            }
            check_subscription(&entry)?;
            if entry.value.dead_letter.as_ref().is_some_and(|policy| policy.topic == topic) {
                let problem =
                    format!("dead-letter.topic is {topic}, the subscription's own topic; use another");
                return Err(entry.mistake("dead-letter.topic", problem));
            }
            let subject = format!("subscription {consumer} of {topic}");
            insert_once(&mut subscriptions, (topic, consumer), entry, &subject)?;
        }
        Ok(subscriptions)
    }

    fn grants(&self, line: usize, items: &[Item<'_>]) -> Result<Grants, Mistake> {
        let (source, mut entries) = (self.source, BTreeMap::new());
        for item in items {
            source.check_keys(item, &["principal", "permissions", "prefix", "name", "all"])?;
            let principal: Grantee = source.required(item, "principal")?;
            let (prefix, name) =
                (source.optional::<TopicName>(item, "prefix")?, source.optional::<TopicName>(item, "name")?);
            let selectors = [prefix.is_some(), name.is_some(), source.flag(item, "all")?];
            let (selectors, exact) = (selectors.into_iter().filter(|&is_set| is_set).count(), name.is_some());
            let prefix = prefix_of(prefix.or(name));
            for permission in self.permissions(item)? {
                if selectors != usize::from(!permission.is_cluster_wide()) {
                    let rule = match permission.is_cluster_wide() {
                        true => "applies to the whole cluster, so its entry must have none",
                        false => "needs exactly one",
                    };
                    let problem =
                        format!("the permission {permission} {rule} of prefix, name and all = true");
                    return Err(source.mistake(item, problem));
                }
                let grant = Grant { permission, prefix: prefix.clone(), exact };
                entries.insert((principal.clone(), grant), source.line(item));
            }
            self.check_scope(item, prefix.as_str(), "the grant")?;
        }
        Ok(Grants { line, entries })
    }

    fn permissions(&self, entry: &Item<'_>) -> Result<BTreeSet<Permission>, Mistake> {
        let (source, mut permissions) = (self.source, BTreeSet::new());
        let items = entry.get_ref().get("permissions").map(|item| source.array(item, "permissions"));
        for item in items.transpose()?.unwrap_or_default() {
            let text = source.text(item, "each permission")?.trim();
            let Some(known) = Permission::ALL.iter().find(|one| one.to_string().eq_ignore_ascii_case(text))
            else {
                let all = Vec::from_iter(Permission::ALL.iter().map(Permission::to_string));
                let hint = match most_similar(shorten(text), all.clone()) {
                    Some(similar) => format!("did you mean {similar}?"),
                    None => format!("the permissions are {}", all.join(", ")),
                };
                return Err(source.mistake(item, format!("unknown permission {:?}; {hint}", shorten(text))));
            };
            permissions.insert(*known);
        }
        if permissions.is_empty() {
            return Err(source.mistake(entry, "the grant needs a list such as permissions = [\"push\"]"));
        }
        Ok(permissions)
    }

    fn quotas(&self, line: usize, items: &[Item<'_>]) -> Result<Quotas, Mistake> {
        let (source, mut quotas) = (self.source, Quotas { line, ..Quotas::default() });
        for item in items {
            let principal = source.optional::<PrincipalName>(item, "principal")?;
            let prefix = source.optional::<TopicName>(item, "prefix")?;
            let selectors = [
                principal.is_some(),
                source.flag(item, "default")?,
                prefix.is_some(),
                source.flag(item, "all-topics")?,
            ];
            match selectors {
                [true, false, false, false] | [false, true, false, false] => {
                    self.check_scope(item, "", "the quota of a principal")?;
                    let entry = self.principal_quota(item, principal)?;
                    insert_once(&mut quotas.principals, entry.value.principal.clone(), entry, "the quota")?;
                }
                [false, false, true, false] | [false, false, false, true] => {
                    let prefix = prefix_of(prefix);
                    self.check_scope(item, prefix.as_str(), "the quota")?;
                    let entry = self.prefix_quota(item, &prefix)?;
                    insert_once(&mut quotas.prefixes, prefix, entry, "the quota")?;
                }
                _ => {
                    let problem = "a quota needs exactly one of principal, default = true, prefix and all-topics = true";
                    return Err(source.mistake(item, problem));
                }
            }
        }
        Ok(quotas)
    }

    fn principal_quota(
        &self,
        item: &Item<'_>,
        principal: Option<PrincipalName>,
    ) -> Result<Entry<PrincipalQuota>, Mistake> {
        let mut entry = values::read::<PrincipalQuota>(self.source, item, &["principal", "default"])?;
        let limits = entry.value.limits();
        // The conversion drops a rate of 0.
        if let Some(lost) = values::differences(&entry.value, &PrincipalQuota::new("", &limits)).first() {
            let problem = format!("{} must not be 0; remove the grants to stop all traffic", lost.key);
            return Err(entry.mistake(&lost.key, problem));
        }
        let policy = AccessPolicy { default_quota: limits, ..AccessPolicy::default() };
        policy.validate().map_err(|error| entry.rejected(&error.to_string()))?;
        entry.value.principal = principal.map(String::from).unwrap_or_default();
        Ok(entry)
    }

    fn prefix_quota(&self, item: &Item<'_>, prefix: &TopicPrefix) -> Result<Entry<PrefixQuota>, Mistake> {
        let entry = values::read::<PrefixQuota>(self.source, item, &["prefix", "all-topics"])?;
        if entry.value == PrefixQuota::default() {
            return Err(Mistake::new(entry.line, "the quota has no limit; add one, or remove the entry"));
        }
        let prefix_quotas = [(prefix.clone(), entry.value.limits())].into();
        let policy = AccessPolicy { prefix_quotas, ..AccessPolicy::default() };
        policy.validate().map_err(|error| entry.rejected(&error.to_string()))?;
        Ok(entry)
    }
}

fn prefix_of(name: Option<TopicName>) -> TopicPrefix {
    TopicPrefix::new(name.map(String::from).unwrap_or_default()).expect("every name is a valid prefix")
}

fn check_subscription(entry: &Entry<SubscriptionOptions>) -> Result<(), Mistake> {
    let mut options = entry.value.clone();
    if let Some(webhook) = &mut options.webhook {
        webhook.url = webhook.url.replace(HIDDEN, "");
    }
    let filter = options.normalize().map_err(|error| entry.rejected(error.message()))?.filter;
    match filter.parse::<Filter>() {
        Err(error) if !filter.is_empty() => Err(entry.mistake("filter", format!("filter {error}"))),
        _ => Ok(()),
    }
}

/// Fails if `entries` has `key` already. `subject` names the entry.
fn insert_once<K: Ord, T>(
    entries: &mut BTreeMap<K, Entry<T>>,
    key: K,
    entry: Entry<T>,
    subject: &str,
) -> Result<(), Mistake> {
    let line = entry.line;
    match entries.insert(key, entry) {
        Some(first) => {
            Err(Mistake::new(line, format!("{subject} is already defined at line {}", first.line)))
        }
        None => Ok(()),
    }
}
