//! Checks the capabilities and the extensions of a KeyPackage. Where MLS libraries differ, we
//! follow OpenMLS, which is the strictest. Section numbers refer to RFC 9420.

use std::{collections::BTreeSet, ops::RangeInclusive};

use super::{error::KeyPackageError, reader::Reader};

pub(super) const MLS_1_0: u16 = 1;

/// Every client supports these extensions, so capabilities need not list them (section 7.2).
const DEFAULT_EXTENSIONS: RangeInclusive<u16> = 1..=5;
const APPLICATION_ID: u16 = 1;
/// draft-ietf-mls-extensions first marked a last-resort KeyPackage with this extension.
const LAST_RESORT: u16 = 10;
/// Later versions of the draft mark it with the component [`LAST_RESORT_COMPONENT`] in this
/// extension.
const APP_DATA_DICTIONARY: u16 = 6;
const LAST_RESORT_COMPONENT: u16 = 4;

/// The cipher suites that a KeyPackage may use without listing them in its capabilities. Only
/// OpenMLS requires that listing, and it does not support these suites. If we required it for them,
/// we would refuse a test vector of the MLS working group.
const SUITES_WITHOUT_OPENMLS: RangeInclusive<u16> = 4..=7;

/// What a client says that it supports (section 7.2).
pub(super) struct Capabilities {
    extensions: BTreeSet<u16>,
}

impl Capabilities {
    /// Reads the capabilities, which must include the cipher suite and the credential type of their
    /// KeyPackage.
    pub(super) fn read(
        reader: &mut Reader<'_>,
        suite: u16,
        credential: u16,
    ) -> Result<Self, KeyPackageError> {
        let mut list = || reader.values(Reader::u16);
        let versions = list()?;
        let suites = list()?;
        let extensions = list()?;
        let _proposals = list()?;
        let credentials = list()?;

        // ts-mls cannot decode a KeyPackage that lists another version.
        if let Some(&other) = versions.iter().find(|version| **version != MLS_1_0) {
            return Err(KeyPackageError::Version(other));
        }

        let require = |what, number, listed: &[u16]| {
            if listed.contains(&number) {
                Ok(())
            } else {
                Err(KeyPackageError::NotInCapabilities { what, number })
            }
        };
        require("MLS version", MLS_1_0, &versions)?;
        if !SUITES_WITHOUT_OPENMLS.contains(&suite) {
            require("cipher suite", suite, &suites)?;
        }
        require("credential type", credential, &credentials)?;

        Ok(Self { extensions: extensions.into_iter().collect() })
    }
}

/// The two structs that have extensions and a signature.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    LeafNode,
    KeyPackage,
}

impl Place {
    /// The struct's name in RFC 9420, which is part of the label of its signature.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::LeafNode => "LeafNode",
            Self::KeyPackage => "KeyPackage",
        }
    }

    /// Whether the extension `number` may appear here (section 17.3). Unknown ones may appear
    /// anywhere.
    fn allows(self, number: u16) -> bool {
        match number {
            APPLICATION_ID => self == Self::LeafNode,
            LAST_RESORT => self == Self::KeyPackage,
            _ => !DEFAULT_EXTENSIONS.contains(&number),
        }
    }
}

/// Checks the extensions at `place`. Returns whether one of them marks a last-resort KeyPackage.
pub(super) fn read(
    reader: &mut Reader<'_>,
    place: Place,
    capabilities: &Capabilities,
) -> Result<bool, KeyPackageError> {
    let mut seen = BTreeSet::new();
    let mut is_last_resort = false;
    for (number, data) in reader.values(numbered)? {
        if !place.allows(number) {
            return Err(KeyPackageError::MisplacedExtension { place: place.name(), number });
        }
        if !seen.insert(number) {
            return Err(KeyPackageError::RepeatedExtension { place: place.name(), number });
        }
        if !DEFAULT_EXTENSIONS.contains(&number) && !capabilities.extensions.contains(&number) {
            return Err(KeyPackageError::NotInCapabilities { what: "extension", number });
        }

        is_last_resort |=
            marks_last_resort(number, data).ok_or(KeyPackageError::ExtensionData(number))?;
    }
    Ok(is_last_resort)
}

/// Reads an extension or a component, as its type number and its data.
fn numbered<'a>(reader: &mut Reader<'a>) -> Result<(u16, &'a [u8]), KeyPackageError> {
    Ok((reader.u16()?, reader.vector()?))
}

/// Whether an extension marks a last-resort KeyPackage; none if its `data` is malformed.
fn marks_last_resort(number: u16, data: &[u8]) -> Option<bool> {
    let mut data = Reader::new(data);
    let marks = match number {
        APPLICATION_ID => data.vector().map(|_| false).ok()?,
        LAST_RESORT => true,
        APP_DATA_DICTIONARY => {
            let is_sorted = |all: &Vec<(u16, _)>| all.is_sorted_by(|a, b| a.0 < b.0);
            let components = data.values(numbered).ok().filter(is_sorted)?;
            components.iter().any(|(component, _)| *component == LAST_RESORT_COMPONENT)
        }
        _ => return Some(false),
    };
    data.is_at_end().then_some(marks)
}
