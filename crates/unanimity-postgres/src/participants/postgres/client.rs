//! The driver's client, together with the `search_path` that its transactions must set.

use std::ops::Deref;

use crate::db::postgres::{DEFAULT_PATH, SearchPath};

pub(super) struct Client {
    raw: tokio_postgres::Client,
    /// The address's path, if a pooler keeps it from being the default.
    pub(super) named_path: Option<SearchPath>,
    /// Gives the rest of a transaction the path of the address, or else the role's.
    pub(super) own_path: String,
}

impl Client {
    pub(super) fn new(raw: tokio_postgres::Client, named_path: Option<SearchPath>) -> Self {
        let own_path = named_path.as_ref().map_or(DEFAULT_PATH.to_owned(), SearchPath::set_local);
        Self { raw, named_path, own_path }
    }

    pub(super) fn with_path(self, named_path: Option<SearchPath>) -> Self {
        Self::new(self.raw, named_path)
    }
}

impl Deref for Client {
    type Target = tokio_postgres::Client;

    fn deref(&self) -> &Self::Target {
        &self.raw
    }
}
