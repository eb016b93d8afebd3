//! Tests the columns that `titan export` adds for an input table.

use titan_tests::test_env::TestEnv;

/// Number of columns before `values`.
const LEADING_COLUMN_COUNT: usize = 15;

/// Runs a batch over `table`, and returns the exported lines from the `values` column on.
fn export_table(table: &str, options: &str) -> Vec<String> {
    let env = TestEnv::new();
    env.write("t.csv", table);
    env.run_titan(&format!("map --csv --header : {options} true :::: t.csv")).assert_exit_code(0);
    let csv = env.run_titan("export").assert_exit_code(0).stdout_text();
    csv.lines().map(|line| line.splitn(LEADING_COLUMN_COUNT + 1, ',').last().unwrap().to_owned()).collect()
}

#[test]
fn named_columns_come_between_values_and_id() {
    assert_eq!(
        export_table(",\"dose, mg\",=sum\n0,5,7\n", ""),
        ["values,values_2,values_3,\"dose, mg\",'=sum,id", "0,5,7,5,7,1"]
    );
}

#[test]
fn only_colliding_names_get_prefix() {
    assert_eq!(
        export_table("id,state,table_id,values_2\na,b,c,d\n", ""),
        [
            "values,values_2,values_3,values_4,table_table_id,table_state,table_id,table_values_2,id",
            "a,b,c,d,a,b,c,d,1"
        ]
    );
}

#[test]
fn further_rows_of_task_get_numbered_columns() {
    assert_eq!(export_table("x\na\nb\nc\n", "-N 2"), ["values,values_2,x,x_2,id", "a,b,a,b,1", "c,,c,,2"]);
}
