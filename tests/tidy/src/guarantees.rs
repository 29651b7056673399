//! Checks that the documented guarantees do not cite tests that were renamed or removed.

use crate::Violation;
use crate::tree::File;

/// Checks that each link in `page` whose text is code points to a file that defines a function of that name.
pub fn check(page: &File, sources: &[File]) -> Vec<Violation> {
    let links = page.text.split("[`").filter_map(|link| link.split_once(')')?.0.split_once("`](../"));
    let exists = |name: &str, path: &str| {
        sources.iter().any(|file| file.path == path && file.text.contains(&format!("fn {name}(")))
    };
    let broken = links.filter(|(name, path)| !exists(name, path));
    broken.map(|(name, path)| format!("{}: {path} has no test {name}", page.path)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_test_links_are_reported() {
        let page = File { path: "docs/a.md".into(), text: "| so (mostly) | [`it_holds`](../a.rs) |".into() };
        let found =
            |path: &str, text: &str| check(&page, &[File { path: path.into(), text: text.into() }]).len();
        assert_eq!(found("a.rs", "fn it_holds() {}"), 0);
        assert_eq!(found("a.rs", "fn it_holds_no_more() {}"), 1);
        assert_eq!(found("b.rs", "fn it_holds() {}"), 1);
    }
}
