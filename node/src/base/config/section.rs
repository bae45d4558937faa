//! Tables of the configuration file that belong to a feature.

use std::any::Any;
use std::borrow::Cow;
use std::fmt::Debug;
use std::sync::Arc;

use clustermesh_process::inspect::to_value;
use serde::Serialize;
use serde::de::DeserializeOwned;
use toml::de::{DeTable, ValueDeserializer};

/// The settings of a feature. A file without the table has the defaults.
pub trait Section:
    Clone + Debug + Default + DeserializeOwned + Serialize + Send + Sync + 'static
{
    /// Name of the table.
    const NAME: &'static str;
    /// The table with its defaults, as `--help` shows it.
    const HELP: &'static str;

    /// Refuses values that cannot work.
    ///
    /// # Errors
    /// The error names the key.
    fn check(&self) -> anyhow::Result<()>;
}

trait Value: Any + Debug + Send + Sync {
    fn to_json(&self) -> (&'static str, serde_json::Value);
}

impl<S: Section> Value for S {
    fn to_json(&self) -> (&'static str, serde_json::Value) {
        (S::NAME, to_value(self))
    }
}

/// A [`Section`] without its type.
#[derive(Clone, Copy, Debug)]
pub struct SectionReader {
    name: &'static str,
    /// See [`Section::HELP`].
    pub help: &'static str,
    take: fn(&mut DeTable<'_>, &str) -> anyhow::Result<Arc<dyn Value>>,
}

impl SectionReader {
    /// Returns the reader of a section.
    #[must_use]
    pub const fn of<S: Section>() -> Self {
        Self {
            name: S::NAME,
            help: S::HELP,
            take: |file, text| {
                let section = match file.remove(S::NAME) {
                    Some(table) => S::deserialize(ValueDeserializer::from(table))
                        .map_err(|error| with_line(error, text))?,
                    None => S::default(),
                };
                section.check()?;
                Ok(Arc::new(section))
            },
        }
    }
}

/// The sections of one file.
#[derive(Clone, Debug, Default)]
pub(super) struct Sections {
    pub readers: Vec<SectionReader>,
    values: Vec<Arc<dyn Value>>,
}

impl Serialize for Sections {
    fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_map(self.values.iter().map(|value| value.to_json()))
    }
}

impl Sections {
    /// Takes the sections out of `file`, which was parsed from `text`.
    pub fn take(
        readers: &[SectionReader],
        file: &mut DeTable<'_>,
        text: &str,
    ) -> anyhow::Result<Self> {
        let values = readers.iter().map(|reader| (reader.take)(file, text));
        Ok(Self {
            readers: readers.to_vec(),
            values: values.collect::<anyhow::Result<_>>()?,
        })
    }

    /// Adds the sections to an error that lists the other keys of the file. Serde does not know them.
    pub fn complete(&self, error: toml::de::Error) -> anyhow::Error {
        if !error.message().contains("expected one of `node`") {
            return error.into();
        }
        let names = self.readers.iter().map(|of| format!(", `{}`", of.name));
        anyhow::anyhow!(
            "{}{}",
            error.to_string().trim_end(),
            String::from_iter(names)
        )
    }

    pub fn get<S: Section>(&self) -> Cow<'_, S> {
        let mut values = self.values.iter();
        let found = values.find_map(|value| (&**value as &dyn Any).downcast_ref());
        found.map_or_else(|| Cow::Owned(S::default()), Cow::Borrowed)
    }
}

/// Makes an error quote its line of the file.
pub(super) fn with_line(mut error: toml::de::Error, text: &str) -> toml::de::Error {
    error.set_input(Some(text));
    error
}
