//! The structure that ARCHITECTURE.md describes holds. These tests read the source and start no node.

mod bindings;
mod circles;
mod development;
mod import_walls;
mod plain_code;
mod property_tests;
mod source;
