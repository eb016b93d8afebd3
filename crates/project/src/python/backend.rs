//! Installs a local package into a directory, with its build backend.

use std::fs;
use std::path::Path;

use titan_config::Error;
use titan_store::{create_private_dir_all, write_private_file};
use toml::{Table, Value};

use super::BuildContext;
use super::generated::has_current_extensions;
use super::pyproject::{PYPROJECT_TOML, get_str, read_toml};
use super::uv::UvCommand;
use super::wheels::{native_builds, sorted_children};

/// Selects the backend that is built into uv, for a package without modules.
const METADATA_ONLY_BUILD_SYSTEM: &str = "[build-system]\nrequires = ['uv_build']\nbuild-backend = 'uv_build'\n\
                             [tool.uv.build-backend]\nmodule-name = []\nmodule-root = ''\n";

struct PackageBuild<'a> {
    context: &'a BuildContext<'a>,
    source_dir: &'a Path,
    site_dir: &'a Path,
    scratch_dir: &'a Path,
    python: String,
}

/// Installs the package in `source_dir` into `site_dir`. The install is editable if tasks receive the package's source.
pub(super) async fn install(context: &BuildContext<'_>, source_dir: &Path, site_dir: &Path) -> Result<(), Error> {
    let dependencies = context.dependencies;
    let target = &context.target;
    let scratch_dir = context.scratch_dir.join("build");
    let _ = fs::remove_dir_all(&scratch_dir);
    create_private_dir_all(&scratch_dir)?;
    let interpreter = context.uv(&["python", "find", "--no-project", target.minor_version()]).run().await;
    let python = interpreter.map_or_else(|_| dependencies.python_request(), |path| path.trim().to_owned());
    let build = PackageBuild { context, source_dir, site_dir, scratch_dir: &scratch_dir, python };
    let project = read_toml(&source_dir.join(PYPROJECT_TOML))?;
    let is_in_project = source_dir.starts_with(&dependencies.root);
    // An editable install of meson-python runs the compiler on import.
    let result = match is_in_project && get_str(&project, "build-system.build-backend") != Some("mesonpy") {
        true => build.install_editable().await,
        false => build.install_wheel().await,
    };
    if let Err(error) = result {
        let message = format!("cannot build the package in {}: {}", source_dir.display(), error.problem);
        if !is_in_project {
            return Err(Error { problem: message, ..error });
        }
        (context.warn)(&format!("{message}; tasks import its modules from that directory or its src/ instead"));
        build.install_static_metadata(&project).await?;
    }
    for (package, tag) in native_builds(site_dir).filter(|(_, tag)| !target.may_load(tag)) {
        (context.warn)(&format!(
            "{target} cannot import the extension modules of {package}, which are compiled for {tag}; \
             if tasks need them, depend on a wheel for the host"
        ));
    }
    Ok(())
}

impl PackageBuild<'_> {
    fn pip_install(&self) -> UvCommand<'_> {
        // The files are modified later, so they must not be links into uv's cache.
        self.context.uv(&["pip", "install", "--no-deps", "--link-mode", "copy", "--target"]).arg(self.site_dir)
    }

    /// Installs the package in editable mode.
    ///
    /// uv reuses its cached build if the package is named in a requirements file, but rebuilds it if it is named on the
    /// command line. This method first installs the cached build, and then tries to rebuild.
    async fn install_editable(&self) -> Result<(), Error> {
        let install = self.pip_install().python(&self.python);
        let requirements_file = self.scratch_dir.join("editable.in");
        let relative_path = self.source_dir.strip_prefix(&self.context.dependencies.directory).map_err(Error::local)?;
        write_private_file(&requirements_file, format!("-e ./{}", relative_path.display()).as_bytes())?;
        install.clone().arg("-r").arg(requirements_file).run_with_backends().await?;
        // Rebuild, because any edit can change the version or the set of modules. The exception is a package with
        // up-to-date extension modules, which is too slow to compile for every batch.
        if !has_current_extensions(self.source_dir)
            && let Err(error) = install.arg("--offline").arg("-e").arg(self.source_dir).run_with_backends().await
        {
            (self.context.warn)(&format!("using the last build of {}: {}", self.source_dir.display(), error.problem));
        }
        Ok(())
    }

    /// Builds and installs a wheel. Building through a source distribution is preferred, because it leaves no `build/`
    /// in the source tree.
    async fn install_wheel(&self) -> Result<(), Error> {
        let build =
            self.context.uv(&["build", "--out-dir"]).arg(self.scratch_dir).arg(self.source_dir).python(&self.python);
        if build.clone().run_with_backends().await.is_err() {
            build.arg("--wheel").run_with_backends().await?;
        }
        let wheels = sorted_children(self.scratch_dir)
            .into_iter()
            .filter(|path| path.extension().is_some_and(|extension| extension == "whl"));
        wheels.fold(self.pip_install().target(&self.context.target), UvCommand::arg).run().await.map(drop)
    }

    /// Installs only the version, scripts and entry points declared in `pyproject.toml`.
    async fn install_static_metadata(&self, project: &Value) -> Result<(), Error> {
        let Some(mut fields) = project.get("project").and_then(Value::as_table).cloned() else { return Ok(()) };
        fields.retain(|key, _| ["name", "version", "scripts", "gui-scripts", "entry-points"].contains(&key));
        fields.entry("version").or_insert_with(|| "0".into());
        let project = Table::from_iter([("project".to_owned(), Value::Table(fields))]);
        write_private_file(
            &self.scratch_dir.join(PYPROJECT_TOML),
            format!("{project}{METADATA_ONLY_BUILD_SYSTEM}").as_bytes(),
        )?;
        self.pip_install().arg("--no-config").arg("--offline").arg(self.scratch_dir).run().await.map(drop)
    }
}
