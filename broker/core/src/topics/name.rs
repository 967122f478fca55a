//! Kafka's rule for the names of topics.

/// Whether `name` is a legal topic name by Kafka's rule (`[A-Za-z0-9._-]{1,249}`, not `.` or `..`).
pub fn is_legal_topic_name(name: &str) -> bool {
    /// Kafka's limit: the name and a partition number must fit into a file name.
    const NAME_BYTES_MAX: usize = 249;
    !name.is_empty()
        && name.len() <= NAME_BYTES_MAX
        && name != "."
        && name != ".."
        && name
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-'))
}
