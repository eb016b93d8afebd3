//! "Did you mean" suggestions for misspelled names.

/// Maximum Damerau-Levenshtein distance between a word and its suggestion.
const MAX_EDIT_DISTANCE: usize = 3;

/// Returns the candidate that is most similar to `word`, or `None` if no candidate is similar enough to suggest.
pub fn closest_match<'c>(word: &str, candidates: impl IntoIterator<Item = &'c str>) -> Option<&'c str> {
    let word = normalize(word);
    let matches = candidates.into_iter().filter_map(|candidate| {
        let distance = distance_if_similar(&word, &normalize(candidate))?;
        Some((distance, candidate))
    });
    matches.min_by_key(|(distance, _)| *distance).map(|(_, candidate)| candidate)
}

/// Returns the edit distance between two words, or `None` if they are too different.
fn distance_if_similar(word: &str, candidate: &str) -> Option<usize> {
    // Compare the lengths first: computing the distance is expensive, and `word` may be a megabyte long.
    if word.len().abs_diff(candidate.len()) > MAX_EDIT_DISTANCE {
        return None;
    }
    let distance = strsim::damerau_levenshtein(word, candidate);
    let max_distance = (candidate.chars().count() / 3).clamp(1, MAX_EDIT_DISTANCE);
    // The second condition rejects a match that replaces the entire candidate, such as one letter for another.
    (distance <= max_distance && distance < candidate.chars().count()).then_some(distance)
}

/// Normalizes a word so that comparisons ignore case and treat `-` and `_` as equal.
fn normalize(word: &str) -> String {
    word.to_lowercase().replace('-', "_")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggests_for_typos_but_not_unrelated_words() {
        let keys = ["slots", "ssh", "memory", "unhealthy_after"];
        assert_eq!(closest_match("slot", keys), Some("slots"));
        assert_eq!(closest_match("Memroy", keys), Some("memory"));
        assert_eq!(closest_match("unhealthy-after", keys), Some("unhealthy_after"));
        assert_eq!(closest_match("port", keys), None);
        assert_eq!(closest_match("", keys), None);
        assert_eq!(closest_match(&"x".repeat(1 << 20), keys), None);
    }

    #[test]
    fn single_letters_do_not_match_each_other() {
        assert_eq!(closest_match("x", ["s", "m"]), None);
    }
}
