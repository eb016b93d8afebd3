use titan_config::templates::ShellTemplate;
use titan_config::templates::value_scope::ValueScope;

use super::*;
use crate::batch::packing::PackMode;

fn parse(text: &str) -> Template {
    ValueScope::STANDARD.parse(text.as_bytes()).unwrap()
}

fn job(inputs: &str, run: RunSpec) -> Job {
    let inputs = inputs.split('|').map(|path| InputSpec::Path(parse(path).into())).collect();
    let derived =
        crate::batch::DerivedFacts { project_dir: ProjectDir::from("/home/my project"), ..Default::default() };
    Job { run, inputs, derived, ..Job::default() }
}

/// Returns the arguments, with `@` for the mirror directory and `$/` for the task directory.
fn args(job: &Job, values: &str) -> Vec<String> {
    let values: Vec<Vec<u8>> = values.split('|').map(Vec::from).collect();
    let show = |arg: &CommandArg| {
        let text = arg.expand(|_| Ok::<_, ()>("$/".to_owned())).unwrap();
        String::from_utf8(text).unwrap().replace(".titan-outside", "@")
    };
    TaskCommand::new(job, &values, 1).args().iter().map(show).collect()
}

#[test]
fn arguments_name_the_copies_of_declared_files_only() {
    for (inputs, values, command, expected) in [
        (
            "{}",
            "/d/a.bam",
            "t {} {.}.bai {//} {/} -I{} --in={}",
            "t @/root/d/a.bam @/root/d/a.bai @/root/d a.bam -I@/root/d/a.bam --in=@/root/d/a.bam",
        ),
        ("{}", "/d/a.bam", "t out/{} x{} /d/ref.fa /d/a.bam /", "t out//d/a.bam x/d/a.bam /d/ref.fa @/root/d/a.bam /"),
        ("{1}", "/d/a.bam|/d/ref.fa|/d/a.bam2", "t {1} {2} {3}", "t @/root/d/a.bam /d/ref.fa /d/a.bam2"),
        ("{1}/x/{2}.bam", "/d/|a", "t {1}/x/{2}.bam {1} {2}", "t @/root/d//x/a.bam @/root/d/ a"),
        ("/d/{}.*", "a", "t /d/{} /d/{}.x /d/b", "t @/root/d/a @/root/d/a.x /d/b"),
        ("/d", "/d/e/f", "t {} /dd", "t @/root/d/e/f /dd"),
        ("{}", "../../d/a", "t {} {//} .. ../x", "t @/parent-2/d/a @/parent-2/d .. ../x"),
        ("{}", "../a", "t {//}/a {//} ..", "t @/parent-1/a @/parent-1 .."),
        ("{}", "/home/my project/in/a", "{} {} {//} {.}", "./in/a in/a in in/a"),
        ("{}", "/home/my project/-a", "t {} {//}", "t ./-a ."),
        ("{}", "/home/my project/../a", "t {}", "t @/parent-1/a"),
        ("{}", "/d/.", "t {}/a", "t @/root/d/./a"),
        ("{}", "/d/a", "t file://{} x:///{} http://h/d/a", "t file://$/@/root/d/a x:///$/@/root/d/a http://h/d/a"),
        ("{}", "/d/a", "ln -s {} b", "ln -s $/@/root/d/a b"),
        ("{}", "~/d/a", "t {} ~/d/a /home/d/a ~/b", "t @/root/home/d/a @/root/home/d/a @/root/home/d/a ~/b"),
        ("{}", "../my project/a", "t {}", "t a"),
        ("{}", "/d/./a", "t {} {//}", "t /d/./a /d/."),
        ("a", "/home/my project/a", "t {}", "t /home/my project/a"),
    ] {
        let job = job(inputs, RunSpec::Command(command.split(' ').map(parse).collect()));
        assert_eq!(args(&job, values).join(" "), expected, "{command} with {values}");
    }
}

#[test]
fn scripts_keep_their_quotes_and_survive_a_change_of_directory() {
    for (inputs, values, script, expected) in [
        ("{}", "/d/it's a", r#"cat {} "{//}"/x</d/b"#, r#"cat '@/root/d/it'\''s a' ""'@/root/d'""/x</d/b"#),
        ("/d/my ref|{}", "a", "cat '/d/my ref' {}; cd ..", "cat '$/@/root/d/my ref' a; cd .."),
        ("{}", "/home/my project/a", "cd x && cat {}", "cd x && cat '$/a'"),
    ] {
        let job = job(inputs, RunSpec::Shell(ShellTemplate::new(parse(script)).unwrap()));
        assert_eq!(args(&job, values)[2], expected, "{script}");
    }
}

#[test]
fn each_of_several_values_is_translated() {
    for mode in [PackMode::Fill, PackMode::Repeat] {
        let mut job = job("{}", RunSpec::Command(vec![parse("t"), parse("{}")]));
        job.enable_packing(mode, 1_000, 1).unwrap();
        assert_eq!(args(&job, "/d/a|b|../c"), ["t", "@/root/d/a", "b", "@/parent-1/c"]);
    }
}
