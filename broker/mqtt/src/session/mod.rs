//! Sessions: the state of a client, with or without a connection.
//!
//! A `SessionEntry` is one client's state unless the session is parked. A `Session` is one
//! connection's handle on that entry. A connection that was taken over holds an old owner epoch, so
//! all further calls of that connection are rejected.
//!
//! Each module uses only the modules below it:
//!
//! ```text
//! connection      CONNECT, and the handle of one connection
//! keeper          loads sessions, and acts for those without an entry
//! lifecycle       acquiring, takeover, the end of a connection and of a session
//! wills           a will follows the publishes of its connection
//! claims          this node's ownership of a session
//! subscriptions   SUBSCRIBE, grants, the trie and the followed partitions
//! checkpoint, presence, broadcast, retained::join, site_reports
//! store           the tables of sessions, and the writer of their records
//! plan            the trie, and the deliveries of one round of a dispatcher
//! state, inbox    one session in memory, with its retained phases
//! records         the stored formats
//! ```

pub(crate) mod broadcast;
pub(crate) mod certificates;
pub(crate) mod checkpoint;
pub(crate) mod claims;
pub(crate) mod connection;
pub(crate) mod inbox;
pub(crate) mod keeper;
pub(crate) mod lifecycle;
pub(crate) mod pace;
pub(crate) mod plan;
pub(crate) mod presence;
pub(crate) mod records;
pub(crate) mod retained;
pub(crate) mod site_reports;
pub(crate) mod state;
pub(crate) mod store;
pub(crate) mod subscriptions;
pub(crate) mod wills;
