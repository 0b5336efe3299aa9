//! The keys that one file sets, so that one file can override another.

use std::collections::BTreeMap;
use std::fmt;

use toml::{Table, Value};

use super::Settings;

/// The tables of the config file.
const TABLES: [&str; 3] = ["parameters", "limits", "intervals"];

/// Values by the names of their keys. A key of a table has a name such as `limits.queries`.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Keys(BTreeMap<String, Value>);

impl Keys {
    pub(crate) fn of_table(table: Table) -> Self {
        let mut keys = BTreeMap::new();
        for (name, value) in table {
            match value {
                Value::Table(inner) if TABLES.contains(&name.as_str()) => {
                    for (key, value) in inner {
                        keys.insert(format!("{name}.{key}"), value);
                    }
                }
                value => {
                    keys.insert(name, value);
                }
            }
        }
        Self(keys)
    }

    /// The settings that differ from their defaults. Fails for a path that is not UTF-8, and for a
    /// number above `i64::MAX`.
    pub(crate) fn of_settings(settings: &Settings) -> Result<Self, toml::ser::Error> {
        let defaults = Self::of_table(Table::try_from(Settings::default())?);
        let mut keys = Self::of_table(Table::try_from(settings)?);
        keys.0
            .retain(|name, value| defaults.0.get(name) != Some(value));
        Ok(keys)
    }

    /// The defaults, overridden by these keys. They must come from valid settings.
    pub(crate) fn settings(&self) -> Settings {
        toml::from_str(&self.to_string()).expect("each key was checked when it was read")
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Removes a key, or all keys of a table.
    pub(crate) fn remove(&mut self, name: &str) {
        self.0.retain(|key, _| !is_part_of(key, name));
    }

    pub(crate) fn override_with(&mut self, other: &Self) {
        // serde also accepts an array in place of a table. Both forms together are not TOML.
        for name in other.names() {
            self.0
                .retain(|key, _| !is_part_of(key, name) && !is_part_of(name, key));
        }
        self.0.extend(other.0.clone());
    }
}

/// TOML, with one line for each key.
impl fmt::Display for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, value) in &self.0 {
            writeln!(f, "{name} = {value}")?;
        }
        Ok(())
    }
}

/// Whether `name` is this key or its table.
pub(crate) fn is_part_of(key: &str, name: &str) -> bool {
    key == name || key.split_once('.').is_some_and(|(table, _)| table == name)
}

/// The name of a saved key or of a table. `-` may stand for `_`, as in flags.
pub(crate) fn parse_name(text: &str) -> Result<String, String> {
    let name = text.replace('-', "_");
    if name == "network_kind" {
        return Err(
            "the kind of network has no default after the first start; give \
                    --network-kind with cluster, private or open"
                .to_owned(),
        );
    }
    // Unlike TOML, JSON also lists the keys without a value.
    let all = serde_json::to_value(Settings::default()).expect("the defaults contain no path");
    let pointer = format!("/{}", name.replace('.', "/"));
    if all.pointer(&pointer).is_none() {
        return Err(
            "give a key of settings.toml in the data directory, such as max_storage or relay"
                .to_owned(),
        );
    }
    Ok(name)
}
