"""One cluster that goes through the procedures of docs/operate while an application uses it."""
