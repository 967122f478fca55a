//! Detects topic names that differ only in `.` and `_`.

use mainstem_metadata::Image;

const SEPARATORS: [char; 2] = ['.', '_'];

/// Returns the first other topic whose name is `name` with some `.` and `_` exchanged. The search
/// follows only spellings that are a prefix of an existing topic's name.
pub(super) fn find(image: &Image, name: &str) -> Option<String> {
    let begins_a_name = |prefix: &String| {
        let next = image.topics.range(prefix.clone()..).next();
        next.is_some_and(|(other, _)| other.starts_with(prefix.as_str()))
    };
    let mut spellings = vec![String::new()];
    for (index, part) in name.split(SEPARATORS).enumerate() {
        if index > 0 {
            let longer = spellings
                .iter()
                .flat_map(|prefix| SEPARATORS.map(|separator| format!("{prefix}{separator}")));
            spellings = longer.filter(begins_a_name).collect();
        }
        for spelling in &mut spellings {
            spelling.push_str(part);
        }
    }
    let mut others = spellings.into_iter().filter(|other| other != name);
    others.find(|other| image.topics.contains_key(other))
}

#[cfg(test)]
mod tests {
    use mainstem_record::TopicId;
    use uuid::Uuid;

    use super::*;

    #[test]
    fn names_collide_if_they_differ_only_in_separators() {
        let mut image = Image::default();
        for name in ["a.b_c", "a_b.cd", "a_b_c", "_x.", "plain"] {
            image.topics.insert(name.to_owned(), TopicId(Uuid::nil()));
        }
        for (name, expected) in [
            ("a_b.c", Some("a.b_c")),
            ("a.b_c", Some("a_b_c")),
            ("a.b.cd", Some("a_b.cd")),
            (".x_", Some("_x.")),
            ("_x.", None),
            ("a.b", None),
            ("a-b_c", None),
            ("plain", None),
        ] {
            assert_eq!(find(&image, name).as_deref(), expected, "{name}");
        }
    }
}
