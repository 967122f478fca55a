//! The primitives of the byte readers of all formats and protocols; varints are in [`crate::varint`].
//!
//! Each reading function takes a field off the front of the input. `None` means that the input is
//! too short, and leaves the input unchanged. All functions are `#[inline]`, because other crates
//! call one for each field.

/// A reader of little-endian fields, which holds the unread bytes.
#[derive(Debug)]
pub struct Fields<'a>(pub &'a [u8]);

/// Takes `count` bytes.
#[inline]
pub fn read_slice<'a>(input: &mut &'a [u8], count: usize) -> Option<&'a [u8]> {
    let (field, rest) = input.split_at_checked(count)?;
    *input = rest;
    Some(field)
}

/// Takes `N` bytes.
#[inline]
pub fn read_array<const N: usize>(input: &mut &[u8]) -> Option<[u8; N]> {
    read_slice(input, N)?.try_into().ok()
}

/// Whether every byte of `field` passes `test`. Unlike [`Iterator::all`], this has one branch for
/// eight bytes, so the compiler can test them at once if `test` has no branch either.
#[inline]
pub fn all_bytes(field: &[u8], test: impl Fn(u8) -> bool) -> bool {
    let Some(last) = field.last_chunk::<8>() else {
        return field.iter().all(|&byte| test(byte));
    };
    let passes = |word: &[u8; 8]| word.iter().fold(true, |all, &byte| all & test(byte));
    let (words, _) = field.as_chunks::<8>();
    passes(last) && words.iter().all(passes)
}

// === impl Fields ===

macro_rules! integers {
    ($($int:ident),*) => {$(
        #[doc = concat!("Takes a little-endian `", stringify!($int), "`.")]
        #[inline]
        pub fn $int(&mut self) -> Option<$int> {
            self.take().map($int::from_le_bytes)
        }
    )*};
}

impl<'a> Fields<'a> {
    integers!(u8, u16, i16, u32, i32, u64, i64, u128);

    /// Takes `N` bytes.
    #[inline]
    pub fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        read_array(&mut self.0)
    }

    /// Takes `count` bytes.
    #[inline]
    pub fn slice(&mut self, count: usize) -> Option<&'a [u8]> {
        read_slice(&mut self.0, count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_read_in_order_and_little_endian() {
        let mut fields = Fields(&[1, 2, 0xfe, 0xff, 0xff, 0xff, 7, 8, 9]);
        assert_eq!(fields.u16(), Some(0x0201));
        assert_eq!(fields.i32(), Some(-2));
        assert_eq!(fields.slice(1), Some(&[7][..]));
        assert_eq!(fields.take(), Some([8, 9]));
        assert_eq!(fields.u8(), None);
    }

    #[test]
    fn a_failing_byte_is_found_at_every_position() {
        for length in 0..40 {
            let mut field = vec![1; length];
            assert!(all_bytes(&field, |byte| byte == 1));
            for position in 0..length {
                field[position] = 0;
                assert!(!all_bytes(&field, |byte| byte == 1), "{field:?}");
                field[position] = 1;
            }
        }
    }

    #[test]
    fn a_truncated_field_consumes_nothing() {
        let mut input = &[1, 2, 3][..];
        assert_eq!(read_array::<4>(&mut input), None);
        assert_eq!(read_slice(&mut input, usize::MAX), None);
        assert_eq!(input, [1, 2, 3]);
    }
}
