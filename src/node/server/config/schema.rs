//! Describes the keys of the configuration as data, from which the defaults and the example file
//! are made.

use toml::Value;

/// A section of the file, such as `[http]`.
pub(super) struct Section {
    pub(super) name: &'static str,
    /// The lines of its doc comment, each with the space that follows the slashes.
    pub(super) help: &'static [&'static str],
    pub(super) keys: Vec<Key>,
}

pub(super) struct Key {
    pub(super) name: &'static str,
    /// The name with its section, such as `http.connections_max`.
    pub(super) path: &'static str,
    pub(super) help: &'static [&'static str],
    pub(super) default: Option<Value>,
}

/// Declares the struct `Settings`, with a field for each section, and a struct for each section,
/// with a `Setting` for each key. `Settings::sections` returns the same declarations as data, with
/// their doc comments and defaults.
macro_rules! settings {
    ($(
        $(#[doc = $section_help:literal])*
        $section:ident: struct $Section:ident {
            $($(#[doc = $help:literal])+ $name:ident: $type:ty $(= $default:expr)?,)+
        }
    )+) => {
        pub(super) struct Settings {
            $(pub(super) $section: $Section,)+
        }

        $(
            $(#[doc = $section_help])*
            pub(super) struct $Section {
                $($(#[doc = $help])+ pub(super) $name: Setting<$type>,)+
            }
        )+

        impl Settings {
            pub(super) fn new(sources: &Sources) -> Self {
                Self {
                    $($section: $Section {
                        $($name: sources.setting(concat!(stringify!($section), ".", stringify!($name))),)+
                    },)+
                }
            }

            pub(super) fn sections() -> Vec<Section> {
                vec![$(Section {
                    name: stringify!($section),
                    help: &[$($section_help),*],
                    keys: vec![$(Key {
                        name: stringify!($name),
                        path: concat!(stringify!($section), ".", stringify!($name)),
                        help: &[$($help),+],
                        default: [$(toml::Value::from($default))?].into_iter().next(),
                    }),+],
                }),+]
            }
        }
    };
}
pub(super) use settings;

impl Section {
    /// Writes the section as TOML in which every key is explained, and commented out with its
    /// default.
    pub(super) fn to_example(&self) -> String {
        let comment =
            |help: &[&str]| help.iter().map(|line| format!("#{line}\n")).collect::<String>();

        let mut text = format!("[{}]\n", self.name);
        if !self.help.is_empty() {
            text += &format!("{}\n", comment(self.help));
        }

        for Key { name, help, default, .. } in &self.keys {
            let default = default.as_ref().map(|value| format!(" {value}")).unwrap_or_default();
            text += &format!("{}# {name} ={default}\n", comment(help));
        }
        text
    }
}
