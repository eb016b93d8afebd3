//! Packages whose source is in the project. They are not installed: like editable installs, they are imported from the task's own
//! copy of the project, so the environment stays valid when their code changes.

use std::fs;
use std::path::{Component, Path};

use titan_config::Error;
use titan_proto::command::PROJECT_DIRECTORY;
use toml::Value;

use super::dependencies::read_project;
use crate::state::{make_folders, write_file};

/// Writes the files for `site-packages` that make the packages in these directories importable, with their scripts and versions.
pub(super) fn write(root: &Path, directories: &[String], to: &Path) -> Result<(), Error> {
    make_folders(&to.join("bin"))?;
    let mut import_paths = Vec::new();
    for directory in directories {
        let real = fs::canonicalize(root.join(directory))?;
        let inner = real.strip_prefix(fs::canonicalize(root)?).map_err(|_| {
            let problem = format!("the dependency {directory} is outside the project directory, so it is not sent");
            Error::asked(problem).with_remedy("move it into the project, or depend on a wheel that is built from it")
        })?;
        import_paths.extend(
            [inner.join("src"), Path::new(&Component::CurDir).join(inner)]
                .map(|path| path.to_string_lossy().into_owned()),
        );
        if let Some(project) = read_project(&real)?.get("project") {
            write_metadata(project, to)?;
        }
    }
    // A JSON array of strings is also a Python list.
    let paths = serde_json::to_string(&import_paths).map_err(Error::here)?;
    let root = format!("os.environ.get('{PROJECT_DIRECTORY}')");
    let line = format!(
        "import os, sys; {root} and sys.path.extend(os.path.normpath(os.path.join({root}, path)) for path in {paths})\n"
    );
    Ok(write_file(&to.join("titan-project.pth"), line.as_bytes())?)
}

fn write_metadata(project: &Value, to: &Path) -> Result<(), Error> {
    let is_name = |name: &&str| {
        name.starts_with(char::is_alphanumeric) && name.chars().all(|c| c.is_alphanumeric() || "._-+!".contains(c))
    };
    let text = |key: &str| project.get(key).and_then(Value::as_str).filter(is_name);
    if let Some(name) = text("name") {
        let version = text("version").unwrap_or("0");
        let info = to.join(format!("{}-{version}.dist-info", name.to_lowercase().replace(['-', '.'], "_")));
        make_folders(&info)?;
        write_file(
            &info.join("METADATA"),
            format!("Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n").as_bytes(),
        )?;
    }
    let scripts = project.get("scripts").and_then(Value::as_table).into_iter().flatten();
    for (name, entry) in scripts.filter(|(name, _)| is_name(&name.as_str())) {
        let Some((module, function)) = entry.as_str().and_then(|entry| entry.split('[').next()?.split_once(':')) else {
            continue;
        };
        let script = format!(
            "#!/usr/bin/env python\nimport sys\nimport {module} as module\nsys.exit(module.{}())\n",
            function.trim()
        );
        write_file(&to.join("bin").join(name), script.as_bytes())?;
    }
    Ok(())
}
