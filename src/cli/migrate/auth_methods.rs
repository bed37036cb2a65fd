//! Compares the auth methods that Consul has with those that herald would have. Some releases of
//! Consul write only the first auth method into a snapshot, so Consul's files may lack the others.
//! Only a comparison with the list from Consul's API shows which are missing.

use herald_acl::object::{AuthMethod, Object as _};
use herald_operator::doctor::{Finding, Status};
use herald_store::acl::Acl;

use crate::cli::members::Member;

pub(super) const CHECK: &str = "auth methods";

/// Returns a warning if one of the servers among `members` would omit auth methods from a snapshot.
/// `listed` are the auth methods that Consul's API lists.
pub(super) fn snapshot_warning(listed: &[AuthMethod], members: &[Member]) -> Option<Finding> {
    let is_affected = |member: &Member| {
        member.tag("role") == "consul" && saves_only_the_first(member.tag("build"))
    };
    // A single auth method is the first, so it is always saved.
    if listed.len() < 2 || !members.iter().any(is_affected) {
        return None;
    }

    let text = format!(
        "this Consul writes only the first of its {} auth methods into a snapshot, so a backup lacks the \
         others, and Consul itself loses them when it restarts from one",
        listed.len()
    );
    let fix =
        "before the backup, save each with `consul acl auth-method read -format=json -name NAME`";
    Some(Status::Warning.finding(CHECK, text, fix))
}

/// Returns whether this build of Consul writes only the first auth method into a snapshot.
/// `build` is a version and a revision, such as `1.8.7:a1b2c3d4`.
fn saves_only_the_first(build: &str) -> bool {
    let numbers = build.split(|character: char| !character.is_ascii_digit());
    let version: Vec<u32> = numbers.map_while(|number| number.parse().ok()).collect();
    // Consul corrected this in 1.8.10 and 1.9.5.
    matches!(version[..], [1, 0..=7, ..] | [1, 8, 0..=9, ..] | [1, 9, 0..=4, ..])
}

/// Returns a warning for each auth method that is in `listed` (from Consul's API) but not in
/// `imported` (the state that herald would take over), or the other way round.
pub(super) fn compare(listed: &[AuthMethod], imported: &Acl) -> Vec<Finding> {
    let mut findings = Vec::new();
    for AuthMethod { name, method_type, .. } in listed {
        if AuthMethod::find(imported, name).is_some() {
            continue;
        }
        let fix = if method_type == "jwt" {
            format!(
                "this server's files lack it: run `consul acl auth-method update -name {name}`, which writes \
                 it to the log again, and repeat this check"
            )
        } else {
            format!("herald has no type {method_type}: replace it with a method of the type jwt")
        };
        let text = format!("would be lost, with its binding rules: {name}");
        findings.push(Status::Warning.finding(CHECK, text, fix));
    }

    for row in imported.all(AuthMethod::KIND) {
        let name = AuthMethod::from_row(imported, row).name;
        let is_listed = listed.iter().any(|method| method.name.eq_ignore_ascii_case(&name));
        if !is_listed {
            let text =
                format!("Consul has lost {name} at a restart, and herald would bring it back");
            let fix = "if it should stay away, delete it after the swap";
            findings.push(Status::Warning.finding(CHECK, text, fix));
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_before_the_correction_save_only_the_first_method() {
        for build in ["1.7.14:ab", "1.8.7:", "1.8.9+ent:12", "1.9.4:10bb6cb3"] {
            assert!(saves_only_the_first(build), "{build}");
        }
        for build in ["1.8.10:ab", "1.9.5:3c1c2267", "1.22.0:", "2.0.0:1", ""] {
            assert!(!saves_only_the_first(build), "{build}");
        }
    }

    #[test]
    fn method_that_no_file_has_is_named_with_the_cure() {
        let listed = [AuthMethod {
            name: "second".to_owned(),
            method_type: "jwt".to_owned(),
            ..AuthMethod::default()
        }];
        let findings = compare(&listed, &Acl::default());
        assert_eq!(findings.len(), 1);
        assert!(findings[0].fix.contains("auth-method update -name second"));
    }
}
