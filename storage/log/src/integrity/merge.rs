//! Reconstructs a chunk from two copies that are corrupt in different places.

use std::ops::Range;

use twox_hash::XxHash3_128;

/// Differences that are closer together than this count as one place.
const GAP_BYTES: usize = 256;
/// Each place doubles the number of candidates that are hashed.
const PLACES_MAX: usize = 8;

/// Tries each combination of `one` and `other` at the places where the two differ, and returns the
/// combination that matches `digest`. Blocks.
pub(crate) fn merge(one: &[u8], other: &[u8], digest: u128) -> Option<Vec<u8>> {
    let mut places: Vec<Range<usize>> = Vec::new();
    let pairs = one.iter().zip(other).enumerate();
    for (at, _) in pairs.filter(|(_, (one, other))| one != other) {
        match places.last_mut() {
            Some(last) if at < last.end + GAP_BYTES => last.end = at + 1,
            _ => places.push(at..at + 1),
        }
        if places.len() > PLACES_MAX {
            return None;
        }
    }

    let mut merged = one.to_vec();
    for choice in 0..1_u32 << places.len() {
        for (number, place) in places.iter().enumerate() {
            let from = if (choice >> number) & 1 == 0 {
                one
            } else {
                other
            };
            let bytes = from.get(place.clone())?;
            merged.get_mut(place.clone())?.copy_from_slice(bytes);
        }
        if XxHash3_128::oneshot(&merged) == digest {
            return Some(merged);
        }
    }

    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_merge_unless_they_are_corrupt_in_one_place_or_in_too_many() {
        let sound: Vec<u8> = (0..20_000_u32).map(|it| (it % 251) as u8).collect();
        let merged = |one: &[usize], other: &[usize]| {
            let [one, other] = [one, other].map(|places| {
                let mut copy = sound.clone();
                places.iter().for_each(|at| copy[*at] ^= 4);
                copy
            });
            merge(&one, &other, XxHash3_128::oneshot(&sound))
        };
        assert_eq!(merged(&[0, 9000], &[3000, 19_999]).as_ref(), Some(&sound));
        assert_eq!(merged(&[0, 9000], &[9000]), None);
        let many: Vec<usize> = (1..=PLACES_MAX).map(|it| it * 1000).collect();
        assert_eq!(merged(&many[1..], &[0]).as_ref(), Some(&sound));
        assert_eq!(merged(&many, &[0]), None);
    }
}
