//! Shell completion scripts and manual pages.

use herald_testkit::Directory;

use super::{command, finish, herald};

/// Returns the completions that bash offers for the last of `words`.
async fn complete(words: &[&str]) -> Vec<String> {
    let script = herald(&["completion", "bash"]).await;
    assert_eq!((script.code, script.err.as_str()), (0, ""));
    // Call the completion function as bash does, and print one completion per line.
    let completion_call = "\nCOMP_WORDS=(\"$@\"); COMP_CWORD=$(($# - 1))\n\
               _herald herald \"${COMP_WORDS[COMP_CWORD]}\" \"${COMP_WORDS[COMP_CWORD-1]}\"\n\
               printf '%s\\n' \"${COMPREPLY[@]}\"\n";

    // Pass the script in a file, because it exceeds Linux's limit on the length of an argument.
    let directory = Directory::new();
    let file = directory.write("script", &(script.out + completion_call));
    let arguments = [&[file.to_str().unwrap()], words].concat();
    let finished = finish(command("bash".as_ref(), &arguments)).await;
    assert_eq!(finished.code, 0, "{}", finished.err);
    finished.out.lines().map(str::to_owned).collect()
}

#[tokio::test]
async fn bash_completes_commands_and_single_dash_flags() {
    assert_eq!(complete(&["herald", "mem"]).await, ["members"]);
    assert_eq!(complete(&["herald", "catalog", "se"]).await, ["services"]);
    assert_eq!(
        complete(&["herald", "catalog", "services", "-node"]).await,
        ["-node", "-node-meta"]
    );
    // No flag is offered with two dashes. Without completions, `printf` prints one empty line.
    assert_eq!(complete(&["herald", "members", "--"]).await, [""]);
    assert_eq!(complete(&["herald", "completion", ""]).await, ["-h", "bash", "zsh", "fish"]);
    let flags = complete(&["herald", "agent", "-"]).await;
    for flag in ["-dev", "-config-file", "-http-port"] {
        assert!(flags.iter().any(|candidate| candidate == flag), "{flag} in {flags:?}");
    }
}

#[tokio::test]
#[ignore = "needs zsh and fish"]
async fn zsh_and_fish_accept_their_completion_scripts() {
    for shell in ["zsh", "fish"] {
        let script = herald(&["completion", shell]).await;
        assert_eq!((script.code, script.err.as_str()), (0, ""));
        let directory = Directory::new();
        let file = directory.write("script", &script.out);
        // `-n` only checks the syntax.
        let check = command(shell.as_ref(), &["-n", file.to_str().unwrap()]);
        finish(check).await.assert_output(0, "", "");
    }
}

#[tokio::test]
#[ignore = "needs fish"]
async fn fish_completes_single_dash_flags() {
    let script = herald(&["completion", "fish"]).await.out;
    let completion_call = "\ncomplete -C 'herald members -wa'; complete -C 'herald catalog no'\n";
    // The script is longer than one argument may be.
    let directory = Directory::new();
    let path = directory.write("complete.fish", &(script + completion_call));
    let finished = finish(command("fish".as_ref(), &[path.to_str().unwrap()])).await;
    finished.assert_output(
        0,
        "-wan\tList the servers of all datacenters\nnodes\tLists the nodes of a datacenter\n",
        "",
    );
}

#[tokio::test]
async fn unknown_shell_is_rejected() {
    let text = "invalid value \"tcsh\" for shell: expected one of bash, zsh, fish\n";
    herald(&["completion", "tcsh"]).await.assert_output(1, "", text);
    let text = "completion needs one shell: bash, zsh or fish\n";
    herald(&["completion"]).await.assert_output(1, "", text);
}

#[tokio::test]
async fn there_is_a_manual_page_for_each_command() {
    let directory = Directory::new();
    let man_dir = directory.0.join("man1");
    let finished = herald(&["man", man_dir.to_str().unwrap()]).await;

    let mut pages: Vec<String> = std::fs::read_dir(&man_dir)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    pages.sort();
    let text = format!("Wrote {} pages to {}\n", pages.len(), man_dir.display());
    finished.assert_output(0, &text, "");
    for page in ["herald.1", "herald-catalog.1", "herald-catalog-nodes.1", "herald-watch.1"] {
        assert!(pages.iter().any(|candidate| candidate == page), "{page} in {pages:?}");
    }

    for page in &pages {
        let text = std::fs::read_to_string(man_dir.join(page)).unwrap();
        // A manual page writes a dash as `\-`.
        assert!(!text.contains(r"\-\-"), "{page}: a flag with two dashes");
        // A page must define the apostrophe string `Aq` only once. That definition is an if-else,
        // so it contains `.ds Aq` twice.
        assert_eq!(text.matches(".ds Aq").count(), 2, "{page}");
    }

    let text = std::fs::read_to_string(man_dir.join("herald-maint.1")).unwrap();
    let start = "herald\\-maint \\- Controls maintenance mode of a node or service\n\
                 .SH SYNOPSIS\n\\fBherald maint\\fR [options]\n.SH DESCRIPTION\n";
    assert!(text.contains(start), "{text}");
    let flag = "\\fB\\-reason\\fR \\fI<text>\\fR\nReason for the maintenance; requires \\-enable\n";
    assert!(text.contains(flag), "{text}");
    assert!(text.contains("CONNECTION OPTIONS"), "{text}");
    let (_, examples) = text.split_once(".SH EXAMPLES\n").unwrap();
    assert!(examples.contains("\nherald maint \\-disable\n"), "{text}");
}

#[tokio::test]
async fn manual_pages_need_a_directory() {
    let text = "man needs one directory to write to\n";
    herald(&["man"]).await.assert_output(1, "", text);

    let directory = Directory::new();
    let path = directory.write("file", "");
    let file = path.to_str().unwrap();
    let text = format!("cannot create the directory {file}: File exists (os error 17)\n");
    herald(&["man", file]).await.assert_output(1, "", &text);
}
