//! `larder explain` with queries that the database rejects.

use larder_testkit::{
    daemon::{run_larder, write_config},
    servers::postgres::PostgresServer,
};

#[tokio::test]
#[ignore = "needs postgres"]
async fn explain_fails_for_rejected_queries_and_covers_the_others() {
    let server = PostgresServer::start_logical();
    server.admin().run("CREATE TABLE \"users\u{1b}\" (id int PRIMARY KEY); CREATE VIEW v AS TABLE \"users\u{1b}\"");
    let groups = [
        ("broken", true, "SELECT title FROM v WHERE id = $1"),
        ("sound", true, "SELECT id FROM v WHERE id = $1; -- a comment"),
        ("twice", false, r#"SELECT id AS \"a\u001b\nb\", id AS \"a\u001b\nb\" FROM v WHERE id = $1"#),
    ];
    let origin = format!("kind = 'postgres'\nurl = '{}'\nformat = 'row'", server.url());
    let groups = groups.map(|(name, follows, select)| {
        format!("[groups.{name}.origin]\n{origin}\nfollow = {follows}\nselect = \"{select}\"\n")
    });
    let (_dir, path) = write_config(&groups.concat());
    for flags in [&["--sql"][..], &[]] {
        let output = run_larder(&[&["explain", "--config", &path], flags].concat()).await;
        let printed = str::from_utf8(&output.stdout).unwrap();
        let errors = str::from_utf8(&output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(1), "{errors}");
        assert!(printed.contains("users"), "{output:?}");
        assert!(!flags.is_empty() || !printed.contains('\u{1b}'), "{printed:?}");
        let [broken, twice] = Vec::from_iter(errors.lines())[..] else { panic!("{errors}") };
        assert!(broken.contains("groups.broken.origin") && broken.contains("title"), "{broken}");
        assert!(twice.contains(r#"several columns named "a\u{1b}\nb""#), "{twice}");
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn explain_says_which_queries_without_follow_it_has_checked() {
    let server = PostgresServer::start();
    let groups = [("reached", server.url()), ("unreached", server.url().replace("dbname=postgres", "dbname=absent"))];
    let groups = groups.map(|(name, url)| {
        format!("[groups.{name}.origin]\nkind = 'postgres'\nurl = '{url}'\nselect = 'SELECT $1::text'\n")
    });
    let (_dir, path) = write_config(&groups.concat());
    let output = run_larder(&["explain", "--config", &path]).await;
    let printed = str::from_utf8(&output.stdout).unwrap();
    let (reached, unreached) = printed.split_once("[unreached]").unwrap_or_else(|| panic!("{output:?}"));
    assert!(output.status.success() && reached.contains("accepts") && unreached.contains("not checked"), "{output:?}");
    assert_eq!(run_larder(&["explain", "--config", &path, "--sql"]).await.status.code(), Some(1));
}
