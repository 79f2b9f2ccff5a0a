//! The stored forms of values, where they differ from the forms in memory.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Ballot, Decision};

/// An id as hexadecimal text, because many JSON readers lose precision in large numbers.
pub(super) mod hex {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    pub fn serialize<T: std::fmt::LowerHex, S: Serializer>(id: &T, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("{id:0digits$x}", digits = 2 * size_of::<T>()))
    }

    pub fn deserialize<'de, T: TryFrom<u128>, D: Deserializer<'de>>(deserializer: D) -> Result<T, D::Error> {
        let id = u128::from_str_radix(&String::deserialize(deserializer)?, 16).map_err(D::Error::custom)?;
        T::try_from(id).map_err(|_| D::Error::custom("an id is too large"))
    }
}

#[derive(Serialize, Deserialize)]
struct Id(#[serde(with = "hex")] u128);

#[derive(Serialize, Deserialize)]
pub(super) struct Unbound {
    list: Id,
    join: Vec<String>,
    promised: Option<Ballot>,
    accepted: Option<Accepted>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    met: BTreeMap<String, Id>,
}

#[derive(Serialize, Deserialize)]
struct Accepted {
    ballot: Ballot,
    #[serde(flatten)]
    decision: Decision,
}

impl From<super::Unbound> for Unbound {
    fn from(super::Unbound { list, entries, promised, accepted, met }: super::Unbound) -> Self {
        let accepted = accepted.map(|(ballot, decision)| Accepted { ballot, decision });
        let met = met.into_iter().map(|(entry, cluster)| (entry, Id(cluster))).collect();
        Unbound { list: Id(list), join: entries, promised, accepted, met }
    }
}

impl From<Unbound> for super::Unbound {
    fn from(Unbound { list, join, promised, accepted, met }: Unbound) -> Self {
        let accepted = accepted.map(|accepted| (accepted.ballot, accepted.decision));
        let met = met.into_iter().map(|(entry, cluster)| (entry, cluster.0)).collect();
        super::Unbound { list: list.0, entries: join, promised, accepted, met }
    }
}
