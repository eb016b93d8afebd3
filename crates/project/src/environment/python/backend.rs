//! Installs a *local package*, a Python package in a directory on this machine, by running its build backend.

use std::fs;
use std::path::Path;

use titan_config::Error;
use titan_fs::{create_private_dir_all, write_private_file};
use toml::{Table, Value};

use super::BuildContext;
use super::generated::has_up_to_date_extension_modules;
use super::package_tree::PackageTree;
use super::pyproject::{PYPROJECT_TOML, get_str, read_toml};
use super::uv::UvCommand;
use super::wheels::{locally_compiled_packages, sorted_children};

/// The part of a `pyproject.toml` that builds a package without modules, using the backend that is built into uv.
const METADATA_ONLY_BUILD_SYSTEM: &str = "[build-system]\nrequires = ['uv_build']\nbuild-backend = 'uv_build'\n\
                             [tool.uv.build-backend]\nmodule-name = []\nmodule-root = ''\n";

/// The settings for building and installing one local package.
struct PackageBuild<'a> {
    context: &'a BuildContext<'a>,
    source_dir: &'a Path,
    /// The directory to install into, which is laid out like a virtual environment.
    prefix_dir: &'a Path,
    /// A directory for temporary files, which is emptied before each package is built.
    build_dir: &'a Path,
    /// The `--python` argument that selects the local interpreter: a path or a version requirement.
    python_request: String,
}

/// Installs the package in `source_dir` into `tree`.
///
/// A package inside the project is installed in editable mode, because tasks receive its source files with the project.
pub(super) async fn install(context: &BuildContext<'_>, source_dir: &Path, tree: &PackageTree) -> Result<(), Error> {
    let dependencies = context.dependencies;
    let target = &context.target;
    let build_dir = context.scratch_dir.join("build");
    let _ = fs::remove_dir_all(&build_dir);
    create_private_dir_all(&build_dir)?;
    let find_python_result = context.uv(&["python", "find", "--no-project", target.major_minor_version()]).run().await;
    let python_request =
        find_python_result.map_or_else(|_| dependencies.python_request(), |path| path.trim().to_owned());
    let build =
        PackageBuild { context, source_dir, prefix_dir: &tree.prefix_dir, build_dir: &build_dir, python_request };
    let pyproject = read_toml(&source_dir.join(PYPROJECT_TOML))?;
    let is_in_project = source_dir.starts_with(&dependencies.project_root);
    // Use a wheel for meson-python, whose editable installs run the compiler on import.
    let result = if is_in_project && get_str(&pyproject, "build-system.build-backend") != Some("mesonpy") {
        build.install_editable().await
    } else {
        build.install_wheel().await
    };
    if let Err(error) = result {
        let message = format!("cannot build the package in {}: {}", source_dir.display(), error.problem);
        if !is_in_project {
            return Err(error.map_message(|_| message));
        }
        (context.warn)(&format!("{message}; tasks import its modules from that directory or its src/ instead"));
        build.install_static_metadata(&pyproject).await?;
    }
    tree.adapt_to_target(target)?;
    for (package, tag) in locally_compiled_packages(&tree.site_dir).filter(|(_, tag)| !target.can_load_wheel(tag)) {
        (context.warn)(&format!(
            "{target} cannot import the extension modules of {package}, which are compiled for {tag}; \
             if tasks need them, depend on a wheel for the host"
        ));
    }
    Ok(())
}

impl PackageBuild<'_> {
    fn pip_install(&self) -> UvCommand<'_> {
        // Titan later rewrites paths in the installed files, so they must not be links into uv's cache.
        self.context
            .uv_with_private_indexes(&["pip", "install", "--no-deps", "--link-mode", "copy", "--prefix"])
            .arg(self.prefix_dir)
    }

    /// Installs the package in editable mode.
    ///
    /// The package is installed twice. The first install names it in a requirements file, which lets uv reuse a cached
    /// build. The second names it on the command line, which forces a rebuild. If the rebuild fails, the first install
    /// remains.
    async fn install_editable(&self) -> Result<(), Error> {
        let install_command = self.pip_install().local_python(&self.python_request);
        let requirements_file = self.build_dir.join("editable.in");
        let relative_path =
            self.source_dir.strip_prefix(&self.context.dependencies.dependency_dir).map_err(Error::local)?;
        write_private_file(&requirements_file, format!("-e ./{}", relative_path.display()).as_bytes())?;
        install_command.clone().arg("-r").arg(requirements_file).run_with_backend_fallback().await?;
        // Rebuild, because any edit can change the version or the set of modules. The exception is a package with
        // up-to-date extension modules, which is too slow to compile for every batch.
        if !has_up_to_date_extension_modules(self.source_dir)
            && let Err(error) =
                install_command.arg("--offline").arg("-e").arg(self.source_dir).run_with_backend_fallback().await
        {
            (self.context.warn)(&format!("using the last build of {}: {}", self.source_dir.display(), error.problem));
        }
        Ok(())
    }

    /// Builds and installs a wheel.
    ///
    /// Tries to build the wheel from a source distribution first, because that leaves no `build/` in the source tree.
    async fn install_wheel(&self) -> Result<(), Error> {
        let build_command = self
            .context
            .uv_with_private_indexes(&["build", "--out-dir"])
            .arg(self.build_dir)
            .arg(self.source_dir)
            .local_python(&self.python_request);
        if build_command.clone().run_with_backend_fallback().await.is_err() {
            build_command.arg("--wheel").run_with_backend_fallback().await?;
        }
        let wheels = sorted_children(self.build_dir)
            .into_iter()
            .filter(|path| path.extension().is_some_and(|extension| extension == "whl"));
        wheels.fold(self.pip_install().target_python(&self.context.target), UvCommand::arg).run().await.map(drop)
    }

    /// Installs only the version, scripts and entry points declared in `pyproject.toml`.
    async fn install_static_metadata(&self, pyproject: &Value) -> Result<(), Error> {
        let Some(mut fields) = pyproject.get("project").and_then(Value::as_table).cloned() else { return Ok(()) };
        fields.retain(|key, _| ["name", "version", "scripts", "gui-scripts", "entry-points"].contains(&key));
        fields.entry("version").or_insert_with(|| "0".into());
        let minimal_pyproject = Table::from_iter([("project".to_owned(), Value::Table(fields))]);
        write_private_file(
            &self.build_dir.join(PYPROJECT_TOML),
            format!("{minimal_pyproject}{METADATA_ONLY_BUILD_SYSTEM}").as_bytes(),
        )?;
        self.pip_install().arg("--no-config").arg("--offline").arg(self.build_dir).run().await.map(drop)
    }
}
