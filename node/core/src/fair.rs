//! The order in which a map is filled that is compiled as a whole.

use std::collections::BTreeMap;

/// Sorts items by the entries that their namespace has with them, as fair queueing does. So many small items of one namespace come
/// after a larger one of another. `size_of` gives an item's namespace and entries. The order within a namespace stays.
pub(crate) fn by_namespace<T, N: Ord>(items: Vec<T>, size_of: impl Fn(&T) -> (N, usize)) -> Vec<T> {
    let mut used = BTreeMap::<N, usize>::new();
    let mut ranked = Vec::with_capacity(items.len());
    for item in items {
        let (namespace, size) = size_of(&item);
        let used = used.entry(namespace).or_default();
        *used += size;
        ranked.push((*used, item));
    }
    ranked.sort_by_key(|(used, _)| *used);
    ranked.into_iter().map(|(_, item)| item).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn many_small_items_do_not_push_out_a_larger_one() {
        let mut items = vec![("greedy", 2); 1_000];
        items.push(("shop", 5));
        assert_eq!(super::by_namespace(items, |item| *item)[2], ("shop", 5));
    }
}
