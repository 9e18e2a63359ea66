use tokio::process::Command;

use crate::runner::{BINARY, CliRunner};

#[tokio::test]
async fn scripts_do_not_depend_on_the_database_url() {
    for shell in ["bash", "elvish", "fish", "powershell", "zsh"] {
        let run = CliRunner::on("unsupported:canary").run(["completions", shell]).await;
        assert!(run.done().contains("outbox") && !run.done().contains("canary"), "{shell}");
    }
}

#[tokio::test]
async fn bash_completes_a_flag_of_a_subcommand() {
    let script = r#"eval "$("$0" completions bash)"
                    COMP_WORDS=(handstamp dlq replay --ra) COMP_CWORD=3
                    _handstamp handstamp --ra replay; echo "${COMPREPLY[@]}""#;
    let output = Command::new("bash").args(["-c", script]).arg(&*BINARY).output().await.expect("run bash");
    assert_eq!(output.stdout, b"--rate\n", "{output:?}");
}
