//! Formats rustdoc's types, bounds and paths as Rust source code.

use rustdoc_types::{
    AssocItemConstraint, AssocItemConstraintKind, Crate, DynTrait, GenericArg, GenericArgs,
    GenericBound, Path, Term, TraitBoundModifier, Type,
};

use crate::public::Public;

pub(crate) type Result<T> = std::result::Result<T, String>;

/// Formats the types that appear in a crate's public API.
pub(crate) struct Syntax<'a> {
    documentation: &'a Crate,
    public: &'a Public,
}

impl<'a> Syntax<'a> {
    pub(crate) fn new(documentation: &'a Crate, public: &'a Public) -> Self {
        Self {
            documentation,
            public,
        }
    }

    /// Formats a type, replacing `Self` with `own`.
    pub(crate) fn type_(&self, written: &Type, own: &str) -> Result<String> {
        Ok(match written {
            Type::ResolvedPath(path) => self.path(path, own)?,
            Type::DynTrait(DynTrait { traits, .. }) => {
                let traits = traits.iter().map(|one| self.path(&one.trait_, own));
                format!("dyn {}", joined(traits, " + ")?)
            }
            Type::Generic(name) if name == "Self" => own.to_owned(),
            Type::Generic(name) | Type::Primitive(name) => name.clone(),
            Type::Tuple(types) => {
                format!(
                    "({})",
                    joined(types.iter().map(|one| self.type_(one, own)), ", ")?
                )
            }
            Type::Slice(inner) => format!("[{}]", self.type_(inner, own)?),
            Type::ImplTrait(bounds) => format!("impl {}", self.bounds(bounds, own)?),
            Type::BorrowedRef {
                lifetime,
                is_mutable,
                type_,
            } => {
                let lifetime = lifetime.as_ref().map(|name| format!("{name} "));
                let kind = if *is_mutable { "mut " } else { "" };
                let inner = self.type_(type_, own)?;
                format!("&{}{kind}{inner}", lifetime.unwrap_or_default())
            }
            Type::QualifiedPath {
                name,
                self_type,
                trait_: Some(trait_),
                ..
            } => {
                let (of, trait_) = (self.type_(self_type, own)?, self.name(trait_)?);
                format!("<{of} as {trait_}>::{name}")
            }
            other => return Err(format!("the generator does not support {other:?}")),
        })
    }

    pub(crate) fn bounds(&self, bounds: &[GenericBound], own: &str) -> Result<String> {
        let bound = |bound: &GenericBound| match bound {
            GenericBound::TraitBound {
                trait_,
                modifier: TraitBoundModifier::None,
                ..
            } => self.path(trait_, own),
            GenericBound::Outlives(lifetime) => Ok(lifetime.clone()),
            other => Err(format!("the generator does not support {other:?}")),
        };
        joined(bounds.iter().map(bound), " + ")
    }

    /// Formats a path, including its generic arguments.
    pub(crate) fn path(&self, path: &Path, own: &str) -> Result<String> {
        let name = self.name(path)?;
        let arguments = match path.args.as_deref() {
            None => String::new(),
            Some(GenericArgs::AngleBracketed { args, constraints }) => {
                let args = args.iter().map(|one| match one {
                    GenericArg::Lifetime(name) => Ok(name.clone()),
                    GenericArg::Type(type_) => self.type_(type_, own),
                    other => Err(format!("the generator does not support {other:?}")),
                });
                let constraints = constraints.iter().map(|one| self.constraint(one, own));
                match joined(args.chain(constraints), ", ")? {
                    none if none.is_empty() => none,
                    some => format!("<{some}>"),
                }
            }
            Some(GenericArgs::Parenthesized { inputs, output }) => {
                let inputs = joined(inputs.iter().map(|one| self.type_(one, own)), ", ")?;
                match output {
                    Some(output) => format!("({inputs}) -> {}", self.type_(output, own)?),
                    None => format!("({inputs})"),
                }
            }
            Some(other) => return Err(format!("the generator does not support {other:?}")),
        };
        Ok(name + &arguments)
    }

    fn constraint(&self, one: &AssocItemConstraint, own: &str) -> Result<String> {
        match &one.binding {
            AssocItemConstraintKind::Equality(Term::Type(type_)) => {
                Ok(format!("{} = {}", one.name, self.type_(type_, own)?))
            }
            other => Err(format!("the generator does not support {other:?}")),
        }
    }

    /// Returns the name by which the generated program refers to a type or trait. Items from the
    /// standard library are unqualified, because the program imports them.
    fn name(&self, path: &Path) -> Result<String> {
        if let Some(public) = self.public.paths.get(&path.id) {
            return Ok(public.clone());
        }
        let found = self.documentation.paths.get(&path.id);
        let found =
            found.ok_or_else(|| format!("{path:?} is missing from the paths in the JSON"))?;
        match (found.path.first().map(String::as_str), found.path.last()) {
            (Some("core" | "alloc" | "std"), Some(name)) => Ok(name.clone()),
            (Some("redis"), Some(name)) => Ok(format!("redlease::redis::{name}")),
            _ => Err(format!(
                "{} appears in the public API, but redlease does not export it",
                found.path.join("::")
            )),
        }
    }
}

fn joined(parts: impl Iterator<Item = Result<String>>, separator: &str) -> Result<String> {
    Ok(parts.collect::<Result<Vec<_>>>()?.join(separator))
}
