//! The program: a line for each thing that a release offers.
//!
//! * A function becomes one with the same signature, which calls it. That compiles for as long as the
//!   function takes these arguments and returns this type.
//! * A variant, or a struct with public fields, is made where users can make it, and its fields are
//!   taken out.
//! * The traits of a type become a condition that has to hold.

use rustdoc_types::{
    Attribute, Crate, Id, Impl, Item, ItemEnum, StructKind, VariantKind, Visibility,
};

use crate::function;
use crate::public::Public;
use crate::syntax::{Result, Syntax};

const HEAD: &str = "\
// Written by the program `released`: do not edit.

#![allow(unused_imports, reason = \"one list for all releases\")]

use std::error::Error;
use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::ops::Deref;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

fn sent<F: Future + Send>(future: F) -> F { future }
";

/// Traits that no program can name, or need not.
const NOT_FOR_USERS: [&str; 5] = [
    "Drop",
    "Freeze",
    "StructuralPartialEq",
    "TrivialClone",
    "UnsafeUnpin",
];

pub(crate) fn of(documentation: &Crate) -> Result<String> {
    let public = Public::of(documentation)?;
    let syntax = Syntax::new(documentation, &public);
    let mut lines: Vec<_> = public
        .reexports
        .iter()
        .map(|path| format!("use {path} as _;"))
        .collect();
    for (id, path) in &public.types {
        lines.push(format!("\n// {path}"));
        let type_ = Described {
            documentation,
            syntax: &syntax,
            prefix: path.trim_start_matches("redlease::").replace("::", "_"),
            path,
        };
        lines.extend(type_.lines(&documentation.index[id])?);
    }
    Ok(format!("{HEAD}\n{}\n", lines.join("\n")))
}

/// A public type.
struct Described<'a> {
    documentation: &'a Crate,
    syntax: &'a Syntax<'a>,
    path: &'a str,
    /// What the names of its functions begin with.
    prefix: String,
}

impl Described<'_> {
    fn lines(&self, item: &Item) -> Result<Vec<String>> {
        let (path, prefix) = (self.path, &self.prefix);
        let mut lines = Vec::new();
        let impls = match &item.inner {
            ItemEnum::Struct(of) => {
                if let StructKind::Plain { fields, .. } = &of.kind
                    && !fields.is_empty()
                {
                    let kind = VariantKind::Struct {
                        fields: fields.clone(),
                        has_stripped_fields: true,
                    };
                    lines.extend(self.fields(item, &kind, path, prefix)?);
                }
                &of.impls
            }
            ItemEnum::Enum(of) => {
                if !item.attrs.contains(&Attribute::NonExhaustive) {
                    return Err(format!("{path}: there is no way to match all variants"));
                }
                for id in &of.variants {
                    let item = &self.documentation.index[id];
                    let (name, ItemEnum::Variant(variant)) = (name_of(item), &item.inner) else {
                        return Err(format!("{path}: {item:?} is no variant"));
                    };
                    let (path, name) = (format!("{path}::{name}"), format!("{prefix}_{name}"));
                    lines.extend(self.fields(item, &variant.kind, &path, &name)?);
                }
                &of.impls
            }
            other => return Err(format!("{path}: {other:?} is no type")),
        };
        let mut traits = Vec::new();
        for id in impls {
            let ItemEnum::Impl(of) = &self.documentation.index[id].inner else {
                continue;
            };
            if of.trait_.is_some() {
                traits.extend(self.trait_(of)?);
                continue;
            }
            let items = of.items.iter().map(|id| &self.documentation.index[id]);
            for item in items.filter(|item| item.visibility == Visibility::Public) {
                lines.push(function::line(self.syntax, item, path, prefix)?);
            }
        }
        traits.sort();
        let traits = traits.join(" + ");
        lines.push(format!("fn {prefix}_is() where {path}: {traits} {{}}"));
        Ok(lines)
    }

    /// Takes the fields out of a struct or variant, and makes one if users can.
    fn fields(
        &self,
        item: &Item,
        kind: &VariantKind,
        path: &str,
        name: &str,
    ) -> Result<Vec<String>> {
        let own = self.path;
        let is_open = item.attrs.contains(&Attribute::NonExhaustive);
        let ids: Vec<Id> = match kind {
            VariantKind::Plain => Vec::new(),
            VariantKind::Tuple(fields) => fields.iter().flatten().copied().collect(),
            VariantKind::Struct { fields, .. } => fields.clone(),
        };
        let (mut names, mut types) = (Vec::new(), Vec::new());
        for id in ids {
            let field = &self.documentation.index[&id];
            let ItemEnum::StructField(type_) = &field.inner else {
                return Err(format!("{path}: {field:?} is no field"));
            };
            names.push(name_of(field).to_owned());
            types.push(self.syntax.type_(type_, own)?);
        }
        let pattern = match kind {
            VariantKind::Plain if is_open => format!("{path} {{ .. }}"),
            VariantKind::Plain => path.to_owned(),
            VariantKind::Tuple(_) => {
                names = names.iter().map(|name| format!("_{name}")).collect();
                format!("{path}({})", names.join(", "))
            }
            VariantKind::Struct { .. } => format!("{path} {{ {}, .. }}", names.join(", ")),
        };
        let (values, types) = (tuple(&names), tuple(&types));
        let mut lines = vec![format!(
            "fn {name}(it: {own}) -> Option<{types}> {{ if let {pattern} = it {{ Some({values}) }} else {{ None }} }}"
        )];
        match kind {
            _ if is_open => {}
            VariantKind::Struct { .. } => {
                return Err(format!("{path}: there is no way to make one"));
            }
            _ => lines.push(format!(
                "fn new_{name}({values}: {types}) -> {own} {{ {pattern} }}"
            )),
        }
        Ok(lines)
    }

    /// What the type implements by itself, with the types that belong to the trait.
    fn trait_(&self, of: &Impl) -> Result<Option<String>> {
        let Some(trait_) = &of.trait_ else {
            return Ok(None);
        };
        let name = trait_.path.rsplit("::").next().unwrap_or_default();
        if of.blanket_impl.is_some() || of.is_negative || NOT_FOR_USERS.contains(&name) {
            return Ok(None);
        }
        let mut types = Vec::new();
        for id in &of.items {
            let item = &self.documentation.index[id];
            if let ItemEnum::AssocType { type_, .. } = &item.inner
                && let Some(type_) = type_
            {
                let type_ = self.syntax.type_(type_, self.path)?;
                types.push(format!("{} = {type_}", name_of(item)));
            }
        }
        let path = self.syntax.path(trait_, self.path)?;
        Ok(Some(match types.is_empty() {
            true => path,
            false => format!("{path}<{}>", types.join(", ")),
        }))
    }
}

pub(crate) fn name_of(item: &Item) -> &str {
    item.name.as_deref().unwrap_or_default()
}

fn tuple(parts: &[String]) -> String {
    match parts {
        [only] => format!("({only},)"),
        _ => format!("({})", parts.join(", ")),
    }
}
