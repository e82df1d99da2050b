//! `cargo quick` selects tests by name, so it would silently skip a module that it does not list.

const CONFIG: &str = include_str!("../../.cargo/config.toml");
const LUA_TESTS: &str = include_str!("../lua/main.rs");

#[test]
fn cargo_quick_runs_every_module_of_the_lua_tests() {
    let strings = CONFIG.split('"').skip(1).step_by(2);
    let filters: Vec<_> = strings.filter_map(|text| text.strip_suffix("::")).collect();
    let modules = LUA_TESTS.lines();
    let modules = modules.filter_map(|line| line.strip_prefix("mod ")?.strip_suffix(';'));
    let modules: Vec<_> = modules.filter(|module| *module != "common").collect();
    assert!(
        !modules.is_empty(),
        "expected tests/lua/main.rs to declare modules"
    );
    for module in modules {
        let is_selected = filters.iter().any(|filter| module.ends_with(filter));
        assert!(is_selected, "add \"{module}::\" to .cargo/config.toml");
    }
}
