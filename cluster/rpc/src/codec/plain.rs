//! The format of the services below the broker, which are Raft and the clock. Integers are
//! big-endian, and a list begins with its length as a `u32`.

use mainstem_record::fields::read_array;

use super::{Decode, Input, Output};

/// The bytes that have been written.
#[derive(Debug, Default)]
pub struct Writer(pub Vec<u8>);

/// The unread bytes.
#[derive(Debug)]
pub struct Reader<'a>(pub &'a [u8]);

impl Output for Writer {
    const IS_BIG_ENDIAN: bool = true;

    fn put_raw(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    fn begin_list<T>(&mut self, items: &[T]) {
        // The transport rejects a body that is long enough to saturate the length.
        self.put(&u32::try_from(items.len()).unwrap_or(u32::MAX));
    }
}

impl Input for Reader<'_> {
    const IS_BIG_ENDIAN: bool = true;

    fn get_array<const N: usize>(&mut self) -> Option<[u8; N]> {
        read_array(&mut self.0)
    }

    fn get_list<T: Decode<Self>>(&mut self) -> Option<Vec<T>> {
        let count = usize::try_from(self.get::<u32>()?).ok()?;
        if count > self.0.len() {
            return None;
        }
        (0..count).map(|_| self.get()).collect()
    }
}
