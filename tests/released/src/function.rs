//! Generates a wrapper for a released function, with the same signature.

use rustdoc_types::{GenericParamDefKind, Item, ItemEnum, Type, WherePredicate};

use crate::program::name_of;
use crate::syntax::{Result, Syntax};

/// Returns a function that calls `item`, which is an associated function of the type `own`.
pub(crate) fn line(syntax: &Syntax, item: &Item, own: &str, prefix: &str) -> Result<String> {
    let name = name_of(item);
    let unknown = |what: &dyn std::fmt::Debug| {
        Err(format!(
            "{own}::{name}: the generator does not support {what:?}"
        ))
    };
    let ItemEnum::Function(function) = &item.inner else {
        return unknown(&item.inner);
    };
    let (mut parameters, mut values) = (Vec::new(), Vec::new());
    for (name, type_) in &function.sig.inputs {
        let name = if name == "self" { "this" } else { name };
        parameters.push((name, type_, syntax.type_(type_, own)?));
        values.push(name);
    }
    let is_async = function.header.is_async;
    // The returned future must be `Send` if the arguments are. Functions that take an async closure
    // are exempt, because stable Rust cannot put a `Send` bound on that closure's future.
    let is_sent = is_async && !parameters.iter().any(|(.., text)| text.contains("AsyncFn"));
    let parameters = parameters
        .into_iter()
        .map(|(name, type_, text)| match type_ {
            Type::ImplTrait(_) if is_sent => format!("{name}: {text} + Send"),
            _ => format!("{name}: {text}"),
        });
    let parameters: Vec<_> = parameters.collect();

    let (mut generics, mut conditions) = (Vec::new(), Vec::new());
    for parameter in &function.generics.params {
        let (name, kind) = (&parameter.name, &parameter.kind);
        match kind {
            GenericParamDefKind::Type {
                is_synthetic: true, ..
            } => continue,
            GenericParamDefKind::Type { bounds, .. } if !bounds.is_empty() => {
                conditions.push(format!("{name}: {}", syntax.bounds(bounds, own)?));
            }
            GenericParamDefKind::Type { .. } => {}
            other => return unknown(other),
        }
        if is_sent {
            conditions.push(format!("{name}: Send"));
        }
        generics.push(name.clone());
    }
    for predicate in &function.generics.where_predicates {
        let WherePredicate::BoundPredicate { type_, bounds, .. } = predicate else {
            return unknown(predicate);
        };
        let (type_, bounds) = (syntax.type_(type_, own)?, syntax.bounds(bounds, own)?);
        conditions.push(format!("{type_}: {bounds}"));
    }

    let generics = match generics.is_empty() {
        true => String::new(),
        false => format!("<{}>", generics.join(", ")),
    };
    let output = match &function.sig.output {
        Some(output) => format!(" -> {}", syntax.type_(output, own)?),
        None => String::new(),
    };
    let conditions = match conditions.is_empty() {
        true => String::new(),
        false => format!(" where {}", conditions.join(", ")),
    };
    let call = format!("{own}::{name}({})", values.join(", "));
    let (word, call) = match (is_async, is_sent) {
        (false, _) => ("fn", call),
        (true, false) => ("async fn", format!("{call}.await")),
        (true, true) => ("async fn", format!("sent({call}).await")),
    };
    let parameters = parameters.join(", ");
    Ok(format!(
        "{word} {prefix}_{name}{generics}({parameters}){output}{conditions} {{ {call} }}"
    ))
}
